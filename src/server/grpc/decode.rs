//! Converts wire messages to the types of `domain`: every field is checked, and an error names its path.

use std::collections::BTreeSet;
use std::str::FromStr;

use bytes::Bytes;
use holdfast_core::domain::{
    ApprovalId, Epoch, FieldError, GroupName, KeyVersion, OperatorName, ProtectorId, ProvenKey,
    Reach, Reason, RequestId, Role, Sealed, Text, Timestamp, UnlockMethod, User, VolumeCompliance,
    limits,
};
use holdfast_proto::v1;
use holdfast_state::Rejection;

pub(super) use super::words::decode::*;

/// Names the field of `error` by `path`, whatever it called itself.
pub(super) fn at(path: impl Into<String>) -> impl FnOnce(FieldError) -> FieldError {
    let path = path.into();
    move |error| FieldError::new(path, error.what)
}

/// An identifier.
pub(super) fn id<T: FromStr<Err = FieldError>>(
    path: impl Into<String>,
    text: &str,
) -> Result<T, FieldError> {
    text.parse().map_err(at(path))
}

/// An identifier that may be left out.
pub(super) fn optional_id<T: FromStr<Err = FieldError>>(
    path: &'static str,
    text: &str,
) -> Result<Option<T>, FieldError> {
    if text.is_empty() { Ok(None) } else { id(path, text).map(Some) }
}

/// The request's own id. All zeros would make the requests of careless clients one.
pub(super) fn request_id(text: &str) -> Result<RequestId, FieldError> {
    let id: RequestId = id("request_id", text)?;
    if id.uuid().is_nil() {
        return Err(FieldError::new("request_id", "must not be all zeros"));
    }
    Ok(id)
}

/// The bounds of a time; 0 for none.
pub(super) fn times(since_ms: u64, until_ms: u64) -> Result<[Option<Timestamp>; 2], FieldError> {
    if until_ms != 0 && until_ms <= since_ms {
        return Err(FieldError::new("until_ms", "is not after since_ms"));
    }
    Ok([since_ms, until_ms].map(|ms| (ms != 0).then_some(Timestamp::from_millis(ms))))
}

/// A message that must be there.
pub(super) fn present<T>(path: &'static str, message: Option<T>) -> Result<T, FieldError> {
    message.ok_or_else(|| FieldError::new(path, "is missing"))
}

/// Refuses lists that are too long.
pub(super) fn at_most<T>(path: &'static str, items: &[T], most: usize) -> Result<(), FieldError> {
    if items.len() > most {
        let what = format!("has {} items, at most {most} are allowed", items.len());
        return Err(FieldError::new(path, what));
    }
    Ok(())
}

/// A request for approval that is named, 0 for none.
pub(super) fn optional_approval(number: u64) -> Result<Option<ApprovalId>, FieldError> {
    if number == 0 { Ok(None) } else { ApprovalId::new(number).map(Some) }
}

/// An operator's name.
pub(super) fn operator(path: &str, text: &str) -> Result<OperatorName, FieldError> {
    text.parse().map_err(at(path))
}

/// Groups that a grant of this role is limited to; none for all devices.
pub(super) fn reach(path: &'static str, names: &[String], role: Role) -> Result<Reach, FieldError> {
    at_most(path, names, limits::GRANT_GROUPS)?;
    let names = names.iter().enumerate();
    let groups = names.map(|(i, name)| id::<GroupName>(format!("{path}[{i}]"), name));
    let reach = Reach::of(groups.collect::<Result<Vec<_>, _>>()?).map_err(at(path))?;
    reach.check(role).map_err(at(path))?;
    Ok(reach)
}

/// A name of at most 256 bytes.
pub(super) fn name(path: &'static str, text: String) -> Result<Text, FieldError> {
    Text::name(path, text)
}

/// Why something is done, which nobody may leave out.
pub(super) fn why(reason: String) -> Result<Text, FieldError> {
    if reason.is_empty() {
        return Err(FieldError::new("reason", "must not be empty"));
    }
    name("reason", reason)
}

/// A user; errors are `path.domain` or `path.name`.
pub(super) fn user(path: &str, user: v1::User) -> Result<User, FieldError> {
    User::new(user.domain, user.name).map_err(|error| {
        let inner = error.field.strip_prefix("user.").unwrap_or(&error.field);
        FieldError::new(format!("{path}.{inner}"), error.what.clone())
    })
}

/// The user that somebody wants a key for. What a device reports may look as it likes; this has to name a person.
pub(super) fn named_user(user: v1::User) -> Result<User, FieldError> {
    let is_blank = |part: &str| !part.is_empty() && !part.chars().any(char::is_alphanumeric);
    for (field, part) in [("user.domain", &user.domain), ("user.name", &user.name)] {
        if is_blank(part) {
            return Err(FieldError::new(field, "must have a letter or a digit"));
        }
    }
    self::user("user", user)
}

/// Refuses more users or volumes than a device may have, in the words of the rules: whoever gets them knows that waiting doesn't help.
pub(super) fn device_holds(users: usize, volumes: usize) -> Result<(), Rejection> {
    if users > limits::DEVICE_USERS {
        return Err(Rejection::TooManyUsers(users));
    }
    if volumes > limits::DEVICE_VOLUMES {
        return Err(Rejection::TooManyVolumes(volumes));
    }
    Ok(())
}

/// The users of a device.
pub(super) fn users(path: &'static str, list: Vec<v1::User>) -> Result<Vec<User>, FieldError> {
    list.into_iter().enumerate().map(|(i, item)| user(&format!("{path}[{i}]"), item)).collect()
}

/// A reason.
pub(super) fn reason(reason: Option<v1::Reason>) -> Result<Reason, FieldError> {
    let reason = reason.unwrap_or_default();
    Reason::new(&reason.code, reason.text)
}

/// A sealed key or package of at most `most` bytes.
pub(super) fn sealed(
    field: &'static str,
    sealed: v1::SealedKey,
    most: usize,
) -> Result<Sealed, FieldError> {
    let ciphertext: Bytes = sealed.ciphertext;
    Sealed::new(field, Epoch::new(sealed.epoch), &sealed.encapsulated_key, ciphertext, most)
}

/// What a device says of one of its volumes; errors begin with `path`.
pub(super) fn compliance(
    path: &str,
    volume: v1::VolumeCompliance,
) -> Result<VolumeCompliance, FieldError> {
    let part = |name: &str| format!("{path}.{name}");
    let named = |name: &str, text: String| Text::name("name", text).map_err(at(part(name)));
    Ok(VolumeCompliance {
        volume: id(part("volume_id"), &volume.volume_id)?,
        kind: volume_kind(&part("volume_kind"), volume.volume_kind)?,
        mount_point: named("mount_point", volume.mount_point)?,
        encryption: encryption_state(&part("encryption_state"), volume.encryption_state)?,
        protection_on: volume.protection_on,
        cipher: named("cipher", volume.cipher)?,
        strength: match volume.cipher_strength {
            0 => None,
            strength => Some(cipher_strength(&part("cipher_strength"), strength)?),
        },
        unlocks: unlock_methods(&part("unlock_methods"), &volume.unlock_methods)?,
        recovery_keys: recovery_keys(&part("recovery_key_ids"), &volume.recovery_key_ids)?,
        proven: volume
            .proven_key
            .map(|proven| proven_key(&part("proven_key"), &proven))
            .transpose()?,
    })
}

fn unlock_methods(path: &str, list: &[i32]) -> Result<BTreeSet<UnlockMethod>, FieldError> {
    let methods = list.iter().enumerate();
    methods.map(|(i, method)| unlock_method(&format!("{path}[{i}]"), *method)).collect()
}

fn recovery_keys(path: &str, list: &[String]) -> Result<BTreeSet<ProtectorId>, FieldError> {
    if list.len() > limits::VOLUME_RECOVERY_KEYS {
        let most = limits::VOLUME_RECOVERY_KEYS;
        let what = format!("has {} items, at most {most} are allowed", list.len());
        return Err(FieldError::new(path.to_owned(), what));
    }
    list.iter().enumerate().map(|(i, key)| id(format!("{path}[{i}]"), key)).collect()
}

fn proven_key(path: &str, proven: &v1::ProvenKey) -> Result<ProvenKey, FieldError> {
    if proven.version == 0 {
        return Err(FieldError::new(format!("{path}.version"), "must not be 0"));
    }
    Ok(ProvenKey {
        protector: id(format!("{path}.protector_id"), &proven.protector_id)?,
        version: KeyVersion::new(proven.version),
        at: Timestamp::from_millis(proven.proven_at_ms),
    })
}

/// Number of items on a page: 0 stands for 100.
pub(super) fn page_size(size: u32) -> Result<usize, FieldError> {
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    match size {
        0 => Ok(100),
        _ if size <= limits::PAGE_ITEMS => Ok(size),
        _ => {
            let what = format!("is {size}, at most {} are allowed", limits::PAGE_ITEMS);
            Err(FieldError::new("page_size", what))
        }
    }
}
