//! Injected bugs that prove that the test harnesses detect them: `holdfast-chaos controls`
//! (docs/develop/injected-bugs.md).
//!
//! Only a build with the `inject-bugs` feature contains them, and only the one named in
//! `HOLDFAST_INJECT_BUG` is active. Such a build is marked in its version and in the first line of
//! its log. Without the feature, [`is`] is `false` at compile time.

#[cfg(all(feature = "inject-bugs", not(debug_assertions)))]
compile_error!(
    "the feature inject-bugs is for debug builds: a release must not have injected bugs"
);

/// The environment variable that names the injected bug to activate.
#[cfg(feature = "inject-bugs")]
pub const VARIABLE: &str = "HOLDFAST_INJECT_BUG";

macro_rules! injected_bugs {
    ($($bug:ident, $name:literal, $does:literal;)*) => {
        /// A bug that can be injected on purpose.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum InjectedBug {
            $(#[doc = $does] $bug,)*
        }

        impl InjectedBug {
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Returns the name that selects this bug.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }

            /// Returns a human-readable description of the faulty behaviour.
            pub const fn does(self) -> &'static str {
                match self {
                    $(Self::$bug => $does,)*
                }
            }
        }
    };
}

injected_bugs! {
    LogUnsynced, "log-unsynced", "entries are acknowledged without an fsync of the log";
    VoteUnsynced, "vote-unsynced", "a vote is given without an fsync of the log";
    FsyncAgain, "fsync-again", "a failed fsync is retried, and the second result is trusted";
    AckBeforeCommit, "ack-before-commit", "an escrow is acknowledged before it is committed";
    LocalRead, "local-read", "a leader answers reads without asking whether it still leads";
    CorruptionCutOff, "corruption-cut-off",
        "a log with corruption in the middle is truncated there";
    SnapshotLacksTable, "snapshot-lacks-table", "snapshots omit the table of grants";
    DiscloseBeforeAudit, "disclose-before-audit",
        "a key is disclosed before the record of it is committed";
    RepeatsForgotten, "repeats-forgotten", "a retried request is treated as a new one";
    VersionUnbound, "version-unbound", "the binding of a sealed key lacks its version";
    RolesUnchecked, "roles-unchecked", "an operator needs no role";
    TimeoutDrawnOnce, "timeout-drawn-once",
        "the election timeout is drawn once instead of for each election";
    PurgeBeforeSnapshot, "purge-before-snapshot",
        "the log is purged although the snapshot may not be on disk";
    ApplyBeforeLog, "apply-before-log", "entries are applied before the log has them on disk";
    UnlockFromLocalState, "unlock-from-local-state",
        "network unlock is answered without a read barrier";
    UnlockUnaudited, "unlock-unaudited", "network unlock is answered without an audit record";
}

/// The error for an unknown bug name.
#[cfg(feature = "inject-bugs")]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{VARIABLE}: there is no injected bug {0:?}; there are {names}", names = names())]
pub struct UnknownBug(String);

#[cfg(feature = "inject-bugs")]
fn names() -> String {
    InjectedBug::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ")
}

/// Returns the injected bug called `name`.
#[cfg(feature = "inject-bugs")]
pub fn find(name: &str) -> Result<InjectedBug, UnknownBug> {
    InjectedBug::ALL
        .iter()
        .copied()
        .find(|bug| bug.name() == name)
        .ok_or_else(|| UnknownBug(name.to_owned()))
}

/// Returns the injected bug that is active in this process, or `None` if none is selected.
#[cfg(feature = "inject-bugs")]
pub fn chosen() -> Result<Option<InjectedBug>, UnknownBug> {
    static CHOSEN: std::sync::OnceLock<Result<Option<InjectedBug>, UnknownBug>> =
        std::sync::OnceLock::new();

    CHOSEN.get_or_init(read_variable).clone()
}

/// Reads the selected bug from the environment.
#[cfg(feature = "inject-bugs")]
fn read_variable() -> Result<Option<InjectedBug>, UnknownBug> {
    match std::env::var_os(VARIABLE) {
        Some(name) if !name.is_empty() => find(&name.to_string_lossy()).map(Some),
        _ => Ok(None),
    }
}

/// Returns true if `bug` is the injected bug that is active in this process.
#[cfg(feature = "inject-bugs")]
pub fn is(bug: InjectedBug) -> bool {
    chosen() == Ok(Some(bug))
}

/// Returns false: no bug is active without the `inject-bugs` feature.
#[cfg(not(feature = "inject-bugs"))]
pub const fn is(_bug: InjectedBug) -> bool {
    false
}

/// Logs that this build contains injected bugs, and which one is active.
#[cfg(feature = "inject-bugs")]
pub fn announce() -> Result<(), UnknownBug> {
    let bug = chosen()?.map_or("none", InjectedBug::name);
    tracing::error!(
        bug,
        event = "build.injected_bugs",
        "INJECTED BUGS: this build has deliberate bugs; never use it"
    );
    Ok(())
}

/// Does nothing, because this build contains no injected bugs.
#[cfg(not(feature = "inject-bugs"))]
pub const fn announce() -> Result<(), std::convert::Infallible> {
    Ok(())
}

/// The version as `--version` shows it.
pub const VERSION: &str = if cfg!(feature = "inject-bugs") {
    concat!(
        env!("CARGO_PKG_VERSION"),
        " INJECTED BUGS: this build has deliberate bugs; never use it"
    )
} else {
    env!("CARGO_PKG_VERSION")
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_bug_names_are_unique() {
        let mut names: Vec<_> = InjectedBug::ALL.iter().map(|bug| bug.name()).collect();
        names.sort_unstable();
        names.dedup();

        assert_eq!(names.len(), InjectedBug::ALL.len());
    }

    #[test]
    #[cfg(not(feature = "inject-bugs"))]
    fn no_bug_is_active_without_the_feature() {
        assert!(!InjectedBug::ALL.iter().any(|bug| is(*bug)));
        assert!(!VERSION.contains("INJECTED BUGS"));
    }

    #[test]
    #[cfg(feature = "inject-bugs")]
    fn find_returns_a_known_bug_and_names_an_unknown_one() {
        assert_eq!(find("local-read"), Ok(InjectedBug::LocalRead));
        assert!(find("lokal-read").unwrap_err().to_string().contains("lokal-read"));
        assert!(VERSION.contains("INJECTED BUGS"));
    }
}
