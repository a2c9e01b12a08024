//! Pages: how much fits a message, and the token of the next one.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_core::domain::{
    ApprovalId, ComplianceStatus, DenialSubject, DeviceId, FieldError, KeyVersion, OperatorName,
    ProtectorId, Role, Timestamp, TokenId, User, limits,
};
use holdfast_state::KeyRef;
use holdfast_state::report::{Mark, Order};
use prost::Message;

use super::{decode, encode};

/// Bytes kept for everything of a message but its items.
const REST: usize = 4096;
/// Bytes that a message has left for items.
pub(super) struct Budget {
    left: usize,
    taken: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { left: limits::MESSAGE_BYTES.saturating_sub(REST), taken: 0 }
    }
}

impl Budget {
    /// Whether one more item fits. The first always does: one alone is far below the limit.
    pub(super) fn takes(&mut self, item: &impl Message) -> bool {
        let length = item.encoded_len();
        // Tag and length stand in front of the item.
        let bytes = length.saturating_add(prost::length_delimiter_len(length)).saturating_add(2);
        if bytes > self.left && self.taken > 0 {
            self.left = 0;
            return false;
        }
        self.left = self.left.saturating_sub(bytes);
        self.taken = self.taken.saturating_add(1);
        true
    }
}

/// Where a listing can be gone on with: after the last item that was seen.
pub(super) trait Place: Sized {
    /// First byte of its page tokens.
    const KIND: u8;

    /// The other bytes.
    fn write(&self) -> Vec<u8>;

    /// The place; `None` if no token of ours has these bytes.
    fn read(bytes: &[u8]) -> Option<Self>;
}

impl Place for DeviceId {
    const KIND: u8 = 1;

    fn write(&self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Self::from_slice(bytes).ok()
    }
}

impl Place for (OperatorName, Role) {
    const KIND: u8 = 2;

    fn write(&self) -> Vec<u8> {
        // Numbers of roles are small; one that did not fit would be refused when the token comes back.
        let role = u8::try_from(i32::from(encode::role(self.1))).unwrap_or(0);
        [&[role], self.0.as_str().as_bytes()].concat()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let (role, name) = bytes.split_first()?;
        let role = decode::role("role", i32::from(*role)).ok()?;
        Some((std::str::from_utf8(name).ok()?.parse().ok()?, role))
    }
}

impl Place for DenialSubject {
    const KIND: u8 = 3;

    fn write(&self) -> Vec<u8> {
        self.to_string().into_bytes()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        std::str::from_utf8(bytes).ok()?.parse().ok()
    }
}

impl Place for TokenId {
    const KIND: u8 = 4;

    fn write(&self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Self::from_slice(bytes).ok()
    }
}

impl Place for KeyRef {
    const KIND: u8 = 5;

    fn write(&self) -> Vec<u8> {
        [&self.protector.as_bytes()[..], &self.version.get().to_be_bytes()].concat()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let (protector, version) = bytes.split_at_checked(16)?;
        let version = KeyVersion::new(u32::from_be_bytes(version.try_into().ok()?));
        Some(Self { protector: ProtectorId::from_slice(protector).ok()?, version })
    }
}

impl Place for ApprovalId {
    const KIND: u8 = 8;

    fn write(&self) -> Vec<u8> {
        self.get().to_be_bytes().to_vec()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Self::new(u64::from_be_bytes(bytes.try_into().ok()?)).ok()
    }
}

/// A version of the compliance policy, or the number of a pending change.
impl Place for u64 {
    const KIND: u8 = 9;

    fn write(&self) -> Vec<u8> {
        self.to_be_bytes().to_vec()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        Some(Self::from_be_bytes(bytes.try_into().ok()?))
    }
}

/// The scope and the user of an exemption.
impl Place for (Option<DeviceId>, User) {
    const KIND: u8 = 10;

    fn write(&self) -> Vec<u8> {
        let (scope, user) = self;
        let scope = scope.map(|device| device.to_string()).unwrap_or_default();
        [&scope, user.domain(), user.name()].join("\0").into_bytes()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let (scope, user) = std::str::from_utf8(bytes).ok()?.split_once('\0')?;
        let scope = if scope.is_empty() { None } else { Some(scope.parse().ok()?) };
        let (domain, name) = user.split_once('\0')?;
        Some((scope, User::new(domain, name).ok()?))
    }
}

/// A device in a report, and the order of that.
impl Place for (Order, Mark) {
    const KIND: u8 = 11;

    fn write(&self) -> Vec<u8> {
        let (order, mark) = self;
        let time = mark.last_contact.as_millis().to_be_bytes();
        let numbers = [*order as u8, mark.status as u8];
        [&mark.id.as_bytes()[..], &time, &numbers, mark.host_name.as_bytes(), &[0]].concat()
    }

    fn read(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_at_checked(16)?;
        let (time, rest) = rest.split_at_checked(8)?;
        let [order, status, host_name @ .., 0] = rest else { return None };
        let mark = Mark {
            id: DeviceId::from_slice(id).ok()?,
            last_contact: Timestamp::from_millis(u64::from_be_bytes(time.try_into().ok()?)),
            status: *ComplianceStatus::ALL.get(usize::from(*status))?,
            host_name: std::str::from_utf8(host_name).ok()?.to_owned(),
        };
        let orders = [Order::Name, Order::LastContact, Order::Status];
        Some((orders.into_iter().find(|one| *one as u8 == *order)?, mark))
    }
}

/// The page token for what comes after `last`.
pub(super) fn token_after<P: Place>(last: &P) -> String {
    URL_SAFE_NO_PAD.encode([vec![P::KIND], last.write()].concat())
}

/// The place that a page token names; `None` for the beginning.
pub(super) fn place_of<P: Place>(token: &str) -> Result<Option<P>, FieldError> {
    if token.is_empty() {
        return Ok(None);
    }
    let bytes = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
    let place = bytes.split_first().filter(|(kind, _)| **kind == P::KIND);
    let place = place.and_then(|(_, bytes)| P::read(bytes));
    let none = || FieldError::new("page_token", "is not one that a page before has given");
    place.ok_or_else(none).map(Some)
}

/// A part of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Page<P> {
    /// It begins after this place.
    pub(super) after: Option<P>,
    /// It has so many items at most.
    pub(super) size: usize,
}

impl<P: Place> Page<P> {
    /// Reads what a request says.
    pub(super) fn read(size: u32, token: &str) -> Result<Self, FieldError> {
        Ok(Self { size: decode::page_size(size)?, after: place_of(token)? })
    }

    /// How many items to look for: one more than wanted shows whether a page follows.
    pub(super) fn limit(&self) -> usize {
        self.size.saturating_add(1)
    }

    /// The items that fit a message, and the token for what follows; empty at the end.
    pub(super) fn cut<T, M: Message>(
        &self,
        found: &[T],
        encode: impl Fn(&T) -> M,
        place: impl Fn(&T) -> P,
    ) -> (Vec<M>, String) {
        let mut budget = Budget::default();
        let items = found.iter().take(self.size).map(encode);
        let items: Vec<M> = items.take_while(|item| budget.takes(item)).collect();
        let last = items.len().checked_sub(1).and_then(|last| found.get(last));
        let last = last.filter(|_| items.len() < found.len());
        (items, last.map(|item| token_after(&place(item))).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// The token of a place leads back to it, and no other token to any.
    fn leads_back<P: Place + Debug + PartialEq>(places: &[P], made_up: &[&str]) {
        assert_eq!(place_of::<P>(""), Ok(None));
        for place in places {
            assert_eq!(place_of(&token_after(place)).unwrap().as_ref(), Some(place));
        }
        for token in made_up {
            assert_eq!(place_of::<P>(token).unwrap_err().field, "page_token", "{token}");
        }
    }

    #[test]
    fn a_token_leads_to_its_place_and_one_that_is_made_up_or_of_another_listing_is_refused() {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let device = DeviceId::from_bytes([7; 16]);
        let of_devices = token_after(&device);
        let longest: OperatorName = "o".repeat(limits::NAME_BYTES).parse().unwrap();
        let grants = Role::ALL.map(|role| (longest.clone(), role));
        let of_grants = token_after(&grants[0]);
        leads_back(&[device], &["x", "AAAA", &encode(&[1; 16]), &of_grants]);
        let (no_role, nobody) = (encode(b"\x02\x09alice"), encode(b"\x02\x01"));
        leads_back(&grants, &["x", "AAAA", "Ag", &no_role, &nobody, &of_devices]);
        let subjects = ["node/3", "operator/alice", &format!("sha256:{}", "0f".repeat(32))];
        let subjects = subjects.map(|subject| subject.parse::<DenialSubject>().unwrap());
        leads_back(&subjects, &["x", "AAAA", "Aw", &encode(b"\x03alice"), &of_devices]);
        leads_back(&[TokenId::from_bytes([7; 16])], &["x", "BA", &of_devices]);
        let key =
            KeyRef { protector: ProtectorId::from_bytes([7; 16]), version: KeyVersion::new(2) };
        leads_back(&[key], &["x", "BQ", &encode(&[5; 16]), &of_devices]);
        leads_back(&[7_u64], &["x", "AAAA", "CQ", &of_devices]);
        let scopes = [None, Some(DeviceId::from_bytes([7; 16]))];
        leads_back(
            &scopes.map(|scope| (scope, User::new("CORP", "eve").unwrap())),
            &["x", "Cg", "CgA", &of_devices],
        );
        let mark = Mark {
            id: device,
            last_contact: Timestamp::from_millis(7),
            status: ComplianceStatus::Unknown,
            host_name: "PC-7".to_owned(),
        };
        let no_status = encode(&[&[11][..], &[0; 25], &[7, 0]].concat());
        let cut = encode(&[&[11][..], &[0; 26], b"PC"].concat());
        leads_back(&[(Order::Status, mark)], &["x", "Cw", &no_status, &cut, &of_devices]);
        let zero = encode(&[&[8][..], &[0; 8]].concat());
        leads_back(&[ApprovalId::after(16)], &["x", "AAAA", "CA", &zero, &of_devices]);
    }

    #[test]
    fn a_page_never_outgrows_a_message_and_the_next_one_goes_on_after_it() {
        let name = |n: usize| format!("{n:0>200}").parse::<OperatorName>().unwrap();
        let found: Vec<_> = (0..10_000).map(name).collect();
        let page = Page::<(OperatorName, Role)> { after: None, size: found.len() };
        let encode = |name: &OperatorName| holdfast_proto::v1::Grant {
            operator: name.as_str().repeat(5),
            ..Default::default()
        };
        let place = |name: &OperatorName| (name.clone(), Role::Auditor);
        let (grants, next_page_token) = page.cut(&found, encode, place);
        let last = (found[grants.len() - 1].clone(), Role::Auditor);
        assert_eq!(place_of(&next_page_token), Ok(Some(last)));
        let page = holdfast_proto::v1::ListGrantsResponse { grants, next_page_token };
        assert!(page.encoded_len() <= limits::MESSAGE_BYTES);
        assert!(page.encoded_len() > limits::MESSAGE_BYTES - 2 * REST);
    }

    #[test]
    fn the_last_page_has_no_token_for_another_one() {
        let page = |size| Page::<ApprovalId> { after: None, size };
        let cut = |size| {
            let found = [16, 17].map(ApprovalId::after);
            let encode = |_: &ApprovalId| holdfast_proto::v1::Approval::default();
            let (items, token) = page(size).cut(&found, encode, |id| *id);
            (items.len(), place_of(&token).unwrap())
        };
        assert_eq!(cut(2), (2, None));
        assert_eq!(cut(1), (1, Some(ApprovalId::after(16))));
    }
}
