//! The help desk's workload: search, read devices and disclose keys.

use std::time::Duration;

use holdfast_client::{Client, ClientError, ErrorKind, Method};
use holdfast_proto::v1;
use holdfast_proto::v1::find_keys_request::Query;
use prost::Message as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use uuid::Uuid;

use super::agent::{missing, unreadable};
use super::calls::{CallRoute, Caller, is_definite};
use super::connection::{ClientConnection, KnownPortals};
use super::portal::disclose_with_failover;
use super::registry::{DeviceVolume, KnownKey, new_uuid};
use super::request::DiscloseRequest;
use super::shared::Shared;
use crate::history::{Call, Outcome, Position, Reply};

/// Maximum number of disclosures per operator during the faults. The other half of the quota is for
/// the final phase.
pub(super) const MAX_DISCLOSURES_DURING_FAULTS: u32 = 90;
/// Number of disclosures allowed immediately at the start.
const BURST: u32 = 30;

/// The version with which a disclosure requests the newest version of a key.
const NEWEST_VERSION: u32 = 0;

/// A help-desk client that uses the certificates of several operators.
pub(super) struct HelpDeskClient {
    id: u64,
    connections: Vec<OperatorConnection>,
    /// Index in `connections` of the operator whose turn it is.
    turn: usize,
    /// A disclosure that may be repeated.
    earlier: Option<EarlierDisclosure>,
    unknown: bool,
}

/// The connection of one operator.
struct OperatorConnection {
    /// The operator's index in the help desk.
    operator: usize,
    connection: ClientConnection,
}

/// A disclosure that was requested before.
struct EarlierDisclosure {
    /// The turn of the operator who requested it.
    turn: usize,
    disclosure: DiscloseRequest,
}

impl HelpDeskClient {
    pub(super) fn new(shared: &Shared, id: u64, index: usize, bound: Option<usize>) -> Self {
        let operators = &shared.options.help_desk;
        // Two of every six clients are help-desk clients.
        let desks = (shared.options.clients.max(3) as usize).div_ceil(3);
        let desk = index / 3;

        // Divide the operators among the help-desk clients, round-robin.
        let mut positions: Vec<usize> =
            (0..operators.len()).filter(|position| position % desks == desk % desks).collect();
        if positions.is_empty() {
            // With fewer operators than desks, the desks share operators.
            positions.push(index.checked_rem(operators.len()).unwrap_or(0));
        }

        let mut connections = Vec::new();
        for position in positions {
            if let Some(operator) = operators.get(position) {
                let connection = shared.connection(&operator.files, bound, index);
                connections.push(OperatorConnection { operator: position, connection });
            }
        }

        Self { id, connections, turn: 0, earlier: None, unknown: false }
    }

    /// Runs the next operation. Returns whether its outcome is known.
    pub(super) async fn step(&mut self, shared: &Shared, rng: &mut StdRng) -> bool {
        let repeat_probability = if self.unknown { 0.8 } else { 0.1 };
        self.unknown = false;
        if let Some(EarlierDisclosure { turn, disclosure }) = self.earlier.take()
            && rng.random_bool(repeat_probability)
        {
            return self.disclose(shared, turn, disclosure, rng.random_range(0..1000)).await;
        }

        let budget = disclosure_budget(shared);
        let turn = self.turn;
        let Some(current) = self.connections.get_mut(turn) else { return false };
        let operator = current.operator;
        let Ok(open) = current.connection.client(&shared.endpoints) else { return false };
        let route = CallRoute { client: self.id, node: open.node };
        let client = open.client;

        // `dice` selects the operation: below 25 a disclosure if the quota allows it, below 70 a
        // search (at 69 for an unknown key), below 90 a linearizable read, and otherwise a stale
        // read.
        let dice = rng.random_range(0..100);
        let Some(key) = shared.registry.some_key(rng) else {
            let device = some_device(shared, rng);
            let stale = false;
            let outcome = read_device(shared, route, &client, device, stale).await;
            return is_definite(&outcome);
        };

        if dice < 25 && shared.registry.charge(operator, MAX_DISCLOSURES_DURING_FAULTS, budget) {
            // The divisor is never zero, because `turn` selected a connection above.
            self.turn = turn.saturating_add(1).checked_rem(self.connections.len()).unwrap_or(0);
            let version = if rng.random_bool(0.5) { key.version } else { NEWEST_VERSION };
            let disclosure =
                DiscloseRequest { request: new_uuid(rng), protector: key.protector, version };
            return self.disclose(shared, turn, disclosure, rng.random_range(0..1000)).await;
        }

        let outcome = if dice < 70 {
            let protector = if dice == 69 { new_uuid(rng) } else { key.protector };
            let uses_whole_id = rng.random_bool(0.4);
            let query = if uses_whole_id { Find::Key(protector) } else { Find::Prefix(protector) };
            find(&shared.caller, route, &client, new_uuid(rng), query).await
        } else {
            let device = some_device(shared, rng);
            let stale = dice >= 90;
            read_device(shared, route, &client, device, stale).await
        };
        is_definite(&outcome)
    }

    /// Discloses a key through the API or a server's portal. A repetition may use the other route.
    async fn disclose(
        &mut self,
        shared: &Shared,
        turn: usize,
        disclosure: DiscloseRequest,
        dice: usize,
    ) -> bool {
        let Some(OperatorConnection { connection, .. }) = self.connections.get_mut(turn) else {
            return false;
        };
        let portals = &shared.options.portals;
        let client = self.id;
        let at_portal = disclosure.version == NEWEST_VERSION && dice.is_multiple_of(2);
        let known_portals =
            if at_portal { connection.portals(&shared.endpoints, portals) } else { None };

        let outcome = match known_portals {
            Some(KnownPortals { node, portals }) => {
                let DiscloseRequest { request, protector, version } = disclosure;
                let call = Call::Disclose { request, protector, version };
                if node.is_some()
                    && let Some(portal) = portals.first()
                {
                    shared
                        .caller
                        .call(CallRoute { client, node }, call, portal.disclose(disclosure))
                        .await
                } else {
                    let answer = disclose_with_failover(&portals, disclosure);
                    shared.caller.call_as_browser(client, call, answer).await
                }
            }
            None => {
                let Ok(open) = connection.client(&shared.endpoints) else { return false };
                let route = CallRoute { client, node: open.node };
                disclose(&shared.caller, route, &open.client, disclosure).await
            }
        };

        self.unknown = !is_definite(&outcome);
        self.earlier = Some(EarlierDisclosure { turn, disclosure });
        !self.unknown
    }
}

/// Returns the number of disclosures that all operators together may have requested by now. The
/// budget grows linearly, so that the quota lasts for the expected duration of the run.
fn disclosure_budget(shared: &Shared) -> u32 {
    let operators = u32::try_from(shared.options.help_desk.len()).unwrap_or(u32::MAX);
    let total = f64::from(operators.saturating_mul(MAX_DISCLOSURES_DURING_FAULTS));
    let expected = shared.options.expected.max(Duration::from_secs(1)).as_secs_f64();
    let part = (shared.began.elapsed().as_secs_f64() / expected).min(1.0);
    let budget = std::time::Duration::try_from_secs_f64(total * part).unwrap_or_default().as_secs();
    u32::try_from(budget).unwrap_or(u32::MAX).saturating_add(BURST)
}

fn some_device(shared: &Shared, rng: &mut StdRng) -> Uuid {
    let agents = &shared.options.agents;
    let index = rng.random_range(0..agents.len().max(1));
    agents.get(index).map_or(Uuid::nil(), |agent| agent.device)
}

/// A search query.
#[derive(Debug, Clone, Copy)]
pub(super) enum Find {
    /// The first eight digits of a key ID.
    Prefix(Uuid),
    /// A complete key ID.
    Key(Uuid),
    /// All keys of a device's volume.
    Volume(DeviceVolume),
}

impl Find {
    /// Returns the query as it is recorded in the history.
    fn text(self) -> String {
        match self {
            Self::Prefix(id) => crate::check::prefix(id),
            Self::Key(id) => id.to_string(),
            Self::Volume(DeviceVolume { device, volume }) => format!("volume {device} {volume}"),
        }
    }

    /// Returns the query as it is sent.
    fn query(self) -> Query {
        match self {
            Self::Prefix(id) => Query::KeyIdPrefix(crate::check::prefix(id)),
            Self::Key(id) => Query::KeyId(id.to_string()),
            Self::Volume(DeviceVolume { device, volume }) => Query::Volume(v1::VolumeRef {
                device_id: device.to_string(),
                volume_id: volume.to_string(),
            }),
        }
    }
}

pub(super) async fn find(
    caller: &Caller,
    route: CallRoute,
    client: &Client,
    request: Uuid,
    search: Find,
) -> Outcome {
    let message =
        v1::FindKeysRequest { request_id: request.to_string(), query: Some(search.query()) };

    let answer = async {
        let answer = client.exchange(Method::FindKeys, message.encode_to_vec().into()).await?;
        let answer = v1::FindKeysResponse::decode(answer).map_err(unreadable)?;
        let mut keys = Vec::new();
        for key in &answer.keys {
            keys.push((parse_uuid(&key.protector_id)?, key.version));
        }
        Ok(Reply::Find {
            keys,
            audit: answer.audit.ok_or_else(|| missing("audit"))?.sequence,
            position: require_position(answer.position)?,
        })
    };

    caller.call(route, Call::Find { request, query: search.text() }, answer).await
}

pub(super) async fn disclose(
    caller: &Caller,
    route: CallRoute,
    client: &Client,
    disclosure: DiscloseRequest,
) -> Outcome {
    let DiscloseRequest { request, protector, version } = disclosure;
    let message = v1::DiscloseKeyRequest {
        request_id: request.to_string(),
        protector_id: protector.to_string(),
        version,
        reason: Some(v1::Reason { code: "LOST_PIN".to_owned(), text: String::new() }),
        user: Some(v1::User { domain: "CHAOS".to_owned(), name: "alice".to_owned() }),
        ticket: "INC-1".to_owned(),
        include_key_package: false,
        approval_id: 0,
    };

    let answer = async {
        let answer = client.exchange(Method::DiscloseKey, message.encode_to_vec().into()).await?;
        let answer = v1::DiscloseKeyResponse::decode(answer).map_err(unreadable)?;
        Ok(Reply::Disclose {
            key: answer.recovery_key,
            version: answer.key.ok_or_else(|| missing("key"))?.version,
            audit: answer.audit.ok_or_else(|| missing("audit"))?.sequence,
            position: require_position(answer.position)?,
            repeated: answer.repeated,
        })
    };

    caller.call(route, Call::Disclose { request, protector, version }, answer).await
}

/// Reads a device and shares its volumes' versions with the other clients.
pub(super) async fn read_device(
    shared: &Shared,
    route: CallRoute,
    client: &Client,
    device: Uuid,
    stale: bool,
) -> Outcome {
    let message = v1::GetDeviceRequest { device_id: device.to_string(), stale };
    let answer = async {
        let answer = match client.exchange(Method::GetDevice, message.encode_to_vec().into()).await
        {
            Ok(answer) => v1::GetDeviceResponse::decode(answer).map_err(unreadable)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Reply::Device { volumes: Vec::new(), index: 0, age_ms: 0 });
            }
            Err(error) => return Err(error),
        };

        let mut volumes = Vec::new();
        for volume in answer.device.ok_or_else(|| missing("device"))?.volumes {
            let id = parse_uuid(&volume.volume_id)?;
            let key = &volume.protector_id;
            let protector = if key.is_empty() { Uuid::nil() } else { parse_uuid(key)? };
            volumes.push((id, volume.key_version, protector));
        }
        Ok(Reply::Device { volumes, index: answer.applied_index, age_ms: answer.age_ms })
    };

    let call = if stale { Call::ReadDeviceStale { device } } else { Call::ReadDevice { device } };
    let outcome = shared.caller.call(route, call, answer).await;
    if let Outcome::Ok { reply: Reply::Device { volumes, .. } } = &outcome {
        for (volume, version, protector) in volumes {
            shared.registry.learn(device, *volume, *version, *protector);
        }
    }

    outcome
}

/// Parses a UUID from a response.
fn parse_uuid(text: &str) -> Result<Uuid, ClientError> {
    text.parse().map_err(|_| ClientError::BadResponse(format!("{text:?} is not a UUID")))
}

fn require_position(position: Option<v1::LogPosition>) -> Result<Position, ClientError> {
    let v1::LogPosition { term, index } = position.ok_or_else(|| missing("position"))?;
    Ok(Position { term, index })
}

/// Returns a request for exactly this key version, as the final phase uses.
pub(super) fn exact_version_request(key: KnownKey, request: Uuid) -> DiscloseRequest {
    DiscloseRequest { request, protector: key.protector, version: key.version }
}
