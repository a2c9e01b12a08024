//! Encoding of the users of installations.

use bytes::Bytes;
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::UserChange;
use crate::records::{Claim, InstallationUser, InstallationUsers, ObservedDomains};

keyless! {
    ObservedDomains = ObservedDomains;
}

message! {
    ObservedDomains = ObservedDomains { domains, has_local_accounts };
    InstallationUsers = InstallationUsers {
        entries, requires_assignment, erased_names;
        erased_until: erased_until_ms,
    };
    InstallationUser = InstallationUser {
        user, is_configured, is_assigned, is_removed, login_days;
        last_login: last_login_ms, reported_login: reported_login_ms,
    };
    UserChange = UserChange { installation, user; device: device_id };
}

by_hand! {
    Claim = Bytes {
        to |claim| claim.0.to_stored(),
        from |bytes, field| Ok(Self(Codec::from_stored(bytes, field)?)),
    }
}
