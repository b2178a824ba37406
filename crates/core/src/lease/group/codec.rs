//! The stored form of a membership group.
//!
//! ```js
//! { _id: 'amqp',                               // the sink
//!   protocol: 1, epoch: { number: 7, nonce: '…' },
//!   epochAt: ISODate('…'),                     // for status reports
//!   members: [{ id: 'host-4711-9f3c….1', heartbeat: 42, ackedEpoch: { number: 7, nonce: '…' },
//!               routes: ['$tea_pots_outbox/6143d5d6',  // the digest of a declaration
//!                        'tea_pots_outbox/amqp/created', …],
//!               lease: 6000,                   // milliseconds
//!               heartbeatAt: ISODate('…') }] } // for status reports; the protocol ignores it
//! ```
//!
//! See the [glossary](crate::glossary) for *group*, *member* and *epoch*.

use std::time::Duration;

use bson::{Bson, DateTime, Document, doc};

use crate::{
    lease::protocol::{
        Epoch, GroupState, Member, PROTOCOL_VERSION, Request, Response, Routes, UniqueId,
    },
    util::clock::millis,
};

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The primary applied the write, but a majority did not acknowledge it.
    #[error("not acknowledged by a majority: {0}")]
    Unacknowledged(Document),
    #[error("{0}")]
    Failed(String),
    /// The member has paused its requests, so that peers evict it or to await a slow one.
    #[error("not sent")]
    NotSent,
}

/// Returns the response to a [read](Request::Read) that found `group`.
pub fn parse_read(group: &Document) -> Result<Response, String> {
    match u32::try_from(protocol_version(group)?).unwrap_or(u32::MAX) {
        PROTOCOL_VERSION => decode(group).map(Response::Found),
        version => Ok(Response::Incompatible(version)),
    }
}

/// Executes `request` on the `stored` document of `group` at server time `now` (Unix milliseconds).
/// `stored` is `None` if the group does not exist.
///
/// Returns the response and, for a successful write, the new document. This function does no I/O:
/// the caller must atomically replace `stored` with that document before it uses the response.
pub fn apply(
    stored: Option<&Document>,
    group: &str,
    request: &Request,
    now: i64,
) -> Result<(Response, Option<Document>), String> {
    // Apply the request to the decoded group. `None` means that its precondition does not hold.
    let current = stored.map_or(Ok(Response::Missing), parse_read)?;
    let state = match (request, current) {
        (Request::Read, current) => return Ok((current, None)),
        (Request::Create(state), Response::Missing) => Some(state.clone()),
        (_, Response::Found(mut state)) => state.apply(request).map(|()| state),
        _ => None,
    };
    let Some(state) = state else {
        return Ok((Response::Unmatched, None));
    };

    // The sender of a heartbeat and a new member get the current time. The others keep theirs.
    let heartbeat_at = |id: &str| {
        let is_renewed = matches!(request, Request::Heartbeat { id: sender } if **sender == *id);
        let previous = stored
            .into_iter()
            .flat_map(members)
            .find(|member| member.get_str("id").ok() == Some(id));
        match previous {
            Some(previous) if !is_renewed => previous.get("heartbeatAt").cloned(),
            _ => Some(DateTime::from_millis(now).into()),
        }
    };

    // `GroupState` has no `heartbeatAt`, so add it to the encoded members.
    let mut document = doc! { "_id": group };
    document.extend(state.encode());
    let entries = document
        .get_array_mut("members")
        .into_iter()
        .flatten()
        .filter_map(Bson::as_document_mut);
    for (entry, member) in entries.zip(&state.members) {
        if let Some(at) = heartbeat_at(&member.id) {
            entry.insert("heartbeatAt", at);
        }
    }

    let epoch_at = stored
        .filter(|stored| stored.get("epoch") == document.get("epoch"))
        .and_then(|stored| stored.get_datetime("epochAt").ok().copied());
    document.insert("epochAt", epoch_at.unwrap_or(DateTime::from_millis(now)));

    Ok((Response::Written(state), Some(document)))
}

/// Returns the entries of a stored group's members, skipping any that are malformed.
pub(super) fn members(group: &Document) -> impl Iterator<Item = &Document> {
    group
        .get_array("members")
        .into_iter()
        .flatten()
        .filter_map(Bson::as_document)
}

/// Returns the request that creates a group without members, unless the group exists. Its first
/// joiner owns the lanes at once.
///
/// Sending it is safe only if no member of any earlier version of the group is still running.
pub fn create_empty() -> Request {
    Request::Create(GroupState {
        epoch: Epoch {
            number: 1,
            nonce: format!("{:016x}", rand::random::<u64>()).into(),
        },
        members: Vec::new(),
    })
}

impl GroupState {
    pub fn encode(&self) -> Document {
        let members = self.members.iter().map(|member| {
            let mut document = doc! { "id": &*member.id, "heartbeat": to_i64(member.heartbeat) };
            if let Some(acked) = &member.acked_epoch {
                document.insert("ackedEpoch", encode_epoch(acked));
            }
            document.insert("routes", encode_routes(&member.routes));
            document.insert("lease", millis(member.lease));
            document
        });

        doc! {
            "protocol": PROTOCOL_VERSION,
            "epoch": encode_epoch(&self.epoch),
            "members": members.collect::<Vec<_>>(),
        }
    }
}

pub fn decode(document: &Document) -> Result<GroupState, String> {
    let members = document.get_array("members").map_err(decode_error)?;
    protocol_version(document)?;
    Ok(GroupState {
        epoch: parse_epoch(document.get_document("epoch").map_err(decode_error)?)?,
        members: members.iter().map(parse_member).collect::<Result<_, _>>()?,
    })
}

fn parse_member(member: &Bson) -> Result<Member, String> {
    let member = member.as_document().ok_or("a member is not a document")?;
    let routes = member.get_array("routes").map_err(decode_error)?.iter();
    let acked = match member.get("ackedEpoch") {
        None | Some(Bson::Null) => None,
        Some(Bson::Document(acked)) => Some(parse_epoch(acked)?),
        Some(_) => return Err("`ackedEpoch` is not a document".into()),
    };

    Ok(Member {
        id: get_name(member, "id")?,
        heartbeat: get_u64(member, "heartbeat")?,
        acked_epoch: acked,
        routes: routes
            .map(|route| Ok(route.as_str().ok_or("a route is not a string")?.into()))
            .collect::<Result<_, String>>()
            .map(std::sync::Arc::new)?,
        lease: Duration::from_millis(get_u64(member, "lease")?),
    })
}

fn parse_epoch(epoch: &Document) -> Result<Epoch, String> {
    Ok(Epoch {
        number: get_u64(epoch, "number")?,
        nonce: get_name(epoch, "nonce")?,
    })
}

pub fn encode_epoch(epoch: &Epoch) -> Document {
    doc! { "number": to_i64(epoch.number), "nonce": &*epoch.nonce }
}

pub fn encode_routes(routes: &Routes) -> Vec<&str> {
    routes.iter().map(|route| &**route).collect()
}

pub fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn get_name(document: &Document, field: &str) -> Result<UniqueId, String> {
    Ok(document.get_str(field).map_err(decode_error)?.into())
}

pub(crate) fn protocol_version(group: &Document) -> Result<u64, String> {
    get_u64(group, "protocol")
}

/// Accepts doubles and both integer types, in case the document was edited by hand.
pub(super) fn get_u64(document: &Document, field: &str) -> Result<u64, String> {
    let number = match document.get(field) {
        Some(Bson::Int32(number)) => i64::from(*number),
        Some(Bson::Int64(number)) => *number,
        Some(Bson::Double(number)) => *number as i64,
        _ => return Err(format!("`{field}` is not a number")),
    };
    u64::try_from(number).map_err(|_| format!("`{field}` is negative"))
}

pub fn decode_error(error: bson::error::Error) -> String {
    format!("malformed membership document: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(id: &str) -> Request {
        let member = Member {
            id: id.into(),
            heartbeat: 0,
            acked_epoch: None,
            routes: Routes::default(),
            lease: Duration::from_secs(3),
        };
        Request::Join {
            member,
            nonce: id.into(),
        }
    }

    fn write(stored: &Document, request: &Request, now: i64) -> Document {
        apply(Some(stored), "g", request, now).unwrap().1.unwrap()
    }

    fn empty_group(group: &str) -> Document {
        apply(None, group, &create_empty(), 0).unwrap().1.unwrap()
    }

    #[test]
    fn empty_group_never_replaces_a_group() {
        let group = write(&empty_group("g"), &join("a"), 1);
        let result = apply(Some(&group), "g", &create_empty(), 2);
        assert_eq!(result, Ok((Response::Unmatched, None)));
    }

    #[test]
    fn empty_group_is_stable_after_one_join() {
        let group = write(&empty_group("g"), &join("a"), 1);
        assert!(decode(&group).unwrap().is_stable());
    }

    #[test]
    fn heartbeat_renews_only_its_sender() {
        let group = write(&empty_group("g"), &join("a"), 1);
        let group = write(&group, &join("b"), 2);
        let group = write(&group, &Request::Heartbeat { id: "a".into() }, 3);

        let members = group.get_array("members").unwrap().iter();
        let times = members.map(|it| it["heartbeatAt"].as_datetime().unwrap().timestamp_millis());
        assert_eq!(Vec::from_iter(times), [3, 2]);
        assert_eq!(group["epochAt"], DateTime::from_millis(2).into());
    }

    #[test]
    fn missing_or_incompatible_group_is_not_written() {
        for stored in [None, Some(doc! { "protocol": 2 })] {
            let result = apply(stored.as_ref(), "g", &join("a"), 1);
            assert_eq!(result, Ok((Response::Unmatched, None)));
        }
    }
}
