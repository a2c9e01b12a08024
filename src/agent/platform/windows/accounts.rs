//! The rules for Windows accounts: who may set a PIN, and the name of an Entra ID account.

use holdfast_core::domain::User;

/// The group Administrators, which is enabled only in an elevated token.
const ADMINISTRATORS: &str = "S-1-5-32-544";
/// The groups Interactive and Console Logon.
const CONSOLE_GROUPS: [&str; 2] = ["S-1-5-4", "S-1-2-1"];
/// The session in which services run.
const SERVICE_SESSION: u32 = 0;

/// Returns true if a token belongs to an administrator, or to an interactive logon at the console.
/// The group Console Logon alone is not enough, because the tokens of services have it too.
pub fn may_set_pin<E>(
    session: u32,
    has_group: impl Fn(&str) -> Result<bool, E>,
) -> Result<bool, E> {
    if has_group(ADMINISTRATORS)? {
        return Ok(true);
    }

    let [interactive, console] = CONSOLE_GROUPS;
    Ok(session != SERVICE_SESSION && has_group(interactive)? && has_group(console)?)
}

/// An account of Entra ID that is logged on.
#[derive(Debug, Clone)]
pub struct EntraAccount {
    /// The account's SID, such as `S-1-12-1-1-2-3-4`.
    pub sid: String,
    /// The name that Windows derives from the display name, without a domain.
    pub name: String,
    /// The user principal name, if Windows has cached it.
    pub upn: Option<String>,
}

/// Returns the UPN, or else the SID, of the account that Windows calls `console`; `None` unless
/// exactly one of the logged-on `accounts` has that name.
pub fn unique_name(console: &User, accounts: &[EntraAccount]) -> Option<User> {
    let name = console.name().to_lowercase();
    let mut matches = accounts.iter().filter(|account| account.name.to_lowercase() == name);
    let account = matches.next()?;
    if matches.next().is_some() {
        return None;
    }

    if let Some(upn) = &account.upn
        && upn.contains('@')
        && let Ok(user) = upn.parse::<User>()
    {
        return Some(user);
    }
    User::new(console.domain(), &account.sid).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_administrator_or_an_interactive_console_logon_may_set_a_pin() {
        for (who, session, groups, may) in [
            ("the user at the console", 1, &["S-1-5-4", "S-1-2-1"][..], true),
            ("an administrator's script", 0, &["S-1-5-32-544"], true),
            ("a service", 0, &["S-1-5-6", "S-1-2-1"], false),
            ("a service that has logged a user on", 0, &["S-1-5-4", "S-1-2-1"], false),
            ("a scheduled task", 1, &["S-1-5-3", "S-1-2-1"], false),
            ("Remote Desktop", 2, &["S-1-5-4", "S-1-5-14"], false),
        ] {
            let has_group = |sid: &str| Ok::<_, ()>(groups.contains(&sid));
            assert_eq!(may_set_pin(session, has_group), Ok(may), "{who}");
        }
    }

    #[test]
    fn entra_account_is_never_named_by_its_display_name() {
        let console: User = r"AzureAD\AnnLee".parse().unwrap();
        let account = |name: &str, upn: Option<&str>| EntraAccount {
            sid: "S-1-12-1-1-2-3-4".to_owned(),
            name: name.to_owned(),
            upn: upn.map(str::to_owned),
        };
        let ann = account("annlee", Some("lee2@corp.example"));
        let bob = account("Bob", None);

        for (accounts, expected) in [
            (vec![bob.clone(), ann.clone()], Some(r"corp.example\lee2")),
            (vec![account("AnnLee", None)], Some(r"AzureAD\S-1-12-1-1-2-3-4")),
            (vec![account("AnnLee", Some("AnnLee"))], Some(r"AzureAD\S-1-12-1-1-2-3-4")),
            (vec![ann, account("AnnLee", None)], None),
            (vec![bob], None),
        ] {
            let user = unique_name(&console, &accounts);
            assert!(!user.as_ref().is_some_and(User::is_display_name));
            assert_eq!(user.map(|user| user.to_string()).as_deref(), expected);
        }

        assert!(console.is_display_name());
    }
}
