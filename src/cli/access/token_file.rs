//! The owner-only file that stores an access token between `login` and `logout`. It is in the
//! user's runtime directory, which is removed when the user logs out of the machine, or else in the
//! user's state directory.

use std::path::{Path, PathBuf};

use holdfast_client::console::CliError;
use holdfast_core::fs::parent;
use holdfast_core::fs::private::replace_private;

use crate::connection::ConnectionArgs;
use crate::pki::create_private_dir;

const NAME: &str = "holdfast/access-token";

/// Returns the path of the access token file: the one given on the command line, or the default.
pub(crate) fn path(connection: &ConnectionArgs) -> Result<PathBuf, CliError> {
    connection.access_token_file.clone().or_else(default_path).ok_or_else(|| {
        CliError::usage(
            "give --access-token-file or set HOLDFAST_ACCESS_TOKEN_FILE: there is no \
             home directory",
        )
    })
}

/// Returns the default path of the access token saved by `holdfast login`, or `None` if no file is
/// there.
pub(crate) fn saved_by_login() -> Option<PathBuf> {
    default_path().filter(|path| path.exists())
}

fn default_path() -> Option<PathBuf> {
    path_from_env(|name| std::env::var_os(name).map(PathBuf::from))
}

fn path_from_env(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let absolute_path_in = |name| variable(name).filter(|path| path.is_absolute());
    absolute_path_in("XDG_RUNTIME_DIR")
        .or_else(|| absolute_path_in("XDG_STATE_HOME"))
        .or_else(|| absolute_path_in("HOME").map(|home| home.join(".local/state")))
        .map(|dir| dir.join(NAME))
}

/// Writes the access token to an owner-only file, replacing any previous one.
pub(crate) fn write(path: &Path, token: &str) -> Result<(), CliError> {
    let dir = parent(path);
    if !dir.exists() {
        create_private_dir(dir)?;
    }

    replace_private(path, token.as_bytes()).map_err(|error| CliError::failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn runtime_dir_takes_precedence_over_state_dir_and_home() {
        let variables =
            [("XDG_RUNTIME_DIR", "/run/user/7"), ("XDG_STATE_HOME", "/s"), ("HOME", "/h")];
        let from = |skip: usize| {
            let variables = &variables[skip..];
            path_from_env(|wanted| {
                variables.iter().find(|(name, _)| *name == wanted).map(|(_, path)| path.into())
            })
        };

        assert_eq!(from(0).unwrap(), Path::new("/run/user/7/holdfast/access-token"));
        assert_eq!(from(1).unwrap(), Path::new("/s/holdfast/access-token"));
        assert_eq!(from(2).unwrap(), Path::new("/h/.local/state/holdfast/access-token"));
        assert_eq!(from(3), None);
        assert_eq!(path_from_env(|_| Some("relative".into())), None);
    }

    #[test]
    fn token_file_is_owner_only_and_replaces_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("holdfast/access-token");

        for token in ["first", "second"] {
            write(&path, token).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), token);
            let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
            assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        }

        assert_eq!(std::fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
