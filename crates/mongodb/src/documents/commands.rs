//! Encodes membership requests as MongoDB commands and decodes their replies.
//!
//! A group is one document, and each change to it is one conditional update.
//!
//! An epoch is stored as a number, and a unique nonce that tells equal numbers apart if the
//! document is recreated. A request with an `epoch` applies only while that epoch is current. A
//! request with a `nonce` starts a new epoch with it.
//!
//! Raw commands bypass the driver's retries, read preference and error handling.
//!
//! See the [glossary](toa_outbox_core::glossary) for *group* and *epoch*.

use std::time::Duration;

use bson::{Bson, Document, doc};
use toa_outbox_core::{
    error::mongo::codes::DUPLICATE_KEY,
    lease::{
        group::codec::{
            RequestError, decode, decode_error, encode_epoch, encode_routes, parse_read, to_i64,
        },
        protocol::{Epoch, GroupState, Member, PROTOCOL_VERSION, Request, Response, Routes},
    },
    util::clock::millis,
};

/// The precondition on the group's document, and the update to make if it holds.
type Write = (Document, Bson);

/// Returns the command that executes `request` on the document of `group`.
pub(super) fn command(
    collection: &str,
    group: &str,
    request: &Request,
    timeout: Duration,
) -> Document {
    let timeout = millis(timeout);
    // `Read` and `Create` are commands of their own. Every other request updates an existing group,
    // and yields a filter that must match and the update to apply.
    let (precondition, update) = match request {
        Request::Read => return read_command(collection, group, timeout),
        Request::Create(state) => {
            return majority_write(create_command(collection, group, state), timeout);
        }
        Request::Join { member, nonce } => join(member, nonce),
        Request::Heartbeat { id } => heartbeat(id),
        // Member `id` confirms that it has seen `epoch`.
        Request::Ack { id, epoch } => ack(id, epoch),
        // Member `id` replaces the routes and the lease duration that it has announced.
        Request::Renew {
            id,
            epoch,
            routes,
            lease,
            nonce,
        } => renew(id, routes, *lease, epoch, nonce),
        // Removes member `id`, unless its heartbeat counter has moved on from `heartbeat`.
        Request::Evict {
            id,
            heartbeat,
            epoch,
            nonce,
        } => evict(id, *heartbeat, epoch, nonce),
        Request::Leave { id, nonce } => leave(id, nonce),
    };

    // A document of another protocol version matches nothing, and so is never changed.
    let mut query = doc! { "_id": group, "protocol": PROTOCOL_VERSION };
    query.extend(precondition);
    let command =
        doc! { "findAndModify": collection, "query": query, "update": update, "new": true };
    majority_write(command, timeout)
}

fn read_command(collection: &str, group: &str, timeout: i64) -> Document {
    doc! {
        "find": collection,
        "filter": { "_id": group },
        "limit": 1,
        "singleBatch": true,
        "readConcern": { "level": "majority" },
        "maxTimeMS": timeout,
    }
}

/// Uses a pipeline, because `ackedEpoch` must equal the epoch that this update computes.
fn join(member: &Member, nonce: &str) -> Write {
    let id = &*member.id;
    let epoch = doc! {
        "number": { "$add": ["$epoch.number", 1_i64] },
        "nonce": { "$literal": nonce },
    };
    let member = doc! {
        "id": { "$literal": id },
        "heartbeat": 0_i64,
        "ackedEpoch": "$epoch",
        "routes": { "$literal": encode_routes(&member.routes) },
        "lease": millis(member.lease),
        "heartbeatAt": "$$NOW",
    };

    let stages = vec![
        doc! { "$set": { "epoch": epoch, "epochAt": "$$NOW" } },
        doc! { "$set": { "members": { "$concatArrays": ["$members", [member]] } } },
    ];
    (doc! { "members.id": { "$ne": id } }, stages.into())
}

fn heartbeat(id: &str) -> Write {
    let update = doc! {
        "$inc": { "members.$.heartbeat": 1_i64 },
        "$currentDate": { "members.$.heartbeatAt": true },
    };
    (doc! { "members.id": id }, update.into())
}

fn ack(id: &str, epoch: &Epoch) -> Write {
    let update = doc! { "$set": { "members.$.ackedEpoch": encode_epoch(epoch) } };
    (with_epoch(epoch, doc! { "members.id": id }), update.into())
}

fn renew(id: &str, routes: &Routes, lease: Duration, epoch: &Epoch, nonce: &str) -> Write {
    let fields = doc! {
        "epoch": encode_epoch(&epoch.successor(nonce.into())),
        "members.$.routes": encode_routes(routes),
        "members.$.lease": millis(lease),
    };
    let update = doc! { "$set": fields, "$currentDate": { "epochAt": true } };
    (with_epoch(epoch, doc! { "members.id": id }), update.into())
}

/// Matches only if the member has sent no heartbeat since it was observed.
fn evict(id: &str, heartbeat: u64, epoch: &Epoch, nonce: &str) -> Write {
    let filter = doc! { "members": { "$elemMatch": { "id": id, "heartbeat": to_i64(heartbeat) } } };
    let update = doc! {
        "$pull": { "members": { "id": id } },
        "$set": { "epoch": encode_epoch(&epoch.successor(nonce.into())) },
        "$currentDate": { "epochAt": true },
    };
    (with_epoch(epoch, filter), update.into())
}

fn leave(id: &str, nonce: &str) -> Write {
    let update = doc! {
        "$pull": { "members": { "id": id } },
        "$inc": { "epoch.number": 1_i64 },
        "$set": { "epoch.nonce": nonce },
        "$currentDate": { "epochAt": true },
    };
    (doc! { "members.id": id }, update.into())
}

/// Uses an upsert because an insert cannot read the server time. The filter never matches an
/// existing group, so the upsert then fails with a duplicate key.
fn create_command(collection: &str, group: &str, state: &GroupState) -> Document {
    let mut document = state.encode();
    let epoch = doc! { "$literal": document.remove("epoch") };
    let members = doc! { "$map": {
        "input": { "$literal": document.remove("members") },
        "in": { "$mergeObjects": ["$$this", { "heartbeatAt": "$$NOW" }] },
    } };
    let stages = vec![
        doc! { "$set": { "protocol": PROTOCOL_VERSION, "epoch": epoch } },
        doc! { "$set": { "members": members, "epochAt": "$$NOW" } },
    ];

    let filter = doc! { "_id": group, "protocol": { "$exists": false } };
    doc! {
        "update": collection,
        "updates": [{ "q": filter, "u": stages, "upsert": true }],
    }
}

/// `wtimeout` is shorter than the client timeout, so an unreplicated write is reported as such.
fn majority_write(mut command: Document, timeout: i64) -> Document {
    command.extend(doc! {
        "maxTimeMS": timeout,
        "writeConcern": { "w": "majority", "wtimeout": timeout * 2 / 3 },
    });
    command
}

fn with_epoch(epoch: &Epoch, mut filter: Document) -> Document {
    filter.extend(doc! { "epoch.number": to_i64(epoch.number), "epoch.nonce": &*epoch.nonce });
    filter
}

/// A write concern error fails the request, even if the reply contains a document.
pub(super) fn parse_response(
    request: &Request,
    reply: &Document,
) -> Result<Response, RequestError> {
    if let Ok(error) = reply.get_document("writeConcernError") {
        return Err(RequestError::Unacknowledged(error.clone()));
    }

    let response = match request {
        Request::Read => parse_find(reply),
        Request::Create(state) => parse_create(reply, state),
        _ => parse_find_and_modify(reply),
    };
    response.map_err(RequestError::Failed)
}

fn parse_find(reply: &Document) -> Result<Response, String> {
    let cursor = reply.get_document("cursor").map_err(decode_error)?;
    let batch = cursor.get_array("firstBatch").map_err(decode_error)?;
    match batch.first() {
        Some(group) => parse_read(group.as_document().ok_or("the group is not a document")?),
        None => Ok(Response::Missing),
    }
}

fn parse_create(reply: &Document, state: &GroupState) -> Result<Response, String> {
    let errors = reply.get_array("writeErrors").ok();
    let Some(error) = errors.and_then(|errors| errors.first()?.as_document()) else {
        return Ok(Response::Written(state.clone()));
    };
    if matches!(error.get_i32("code"), Ok(DUPLICATE_KEY)) {
        return Ok(Response::Unmatched);
    }

    // The other fields can quote a validator.
    let message = error.get_str("errmsg").unwrap_or_default();
    Err(format!("failed to create the membership: {message}"))
}

fn parse_find_and_modify(reply: &Document) -> Result<Response, String> {
    match reply.get_document("value") {
        Ok(group) => decode(group).map(Response::Written),
        Err(_) => Ok(Response::Unmatched),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::lease::protocol::UniqueId;

    const SECOND: Duration = Duration::from_secs(1);

    fn routes() -> Routes {
        std::sync::Arc::new(["amqp/$a".into(), "amqp/b".into()].into())
    }

    fn epoch(number: u64) -> Epoch {
        Epoch {
            number,
            nonce: "x.1".into(),
        }
    }

    fn group() -> GroupState {
        GroupState {
            members: vec![
                Member {
                    id: "a.1".into(),
                    heartbeat: 5,
                    acked_epoch: Some(epoch(2)),
                    routes: routes(),
                    lease: 3 * SECOND,
                },
                Member {
                    id: "b.1".into(),
                    heartbeat: 0,
                    acked_epoch: None,
                    routes: Routes::default(),
                    lease: SECOND,
                },
            ],
            epoch: epoch(2),
        }
    }

    fn member() -> Member {
        group().members.remove(0)
    }

    /// Returns a write's filter, without `_id` and `protocol`, and its update.
    fn write_parts(request: &Request) -> (Document, Bson) {
        let mut command = command("outbox_members", "g", request, SECOND);
        let mut filter = command.get_document("query").unwrap().clone();
        filter.remove("_id");
        filter.remove("protocol");
        (filter, command.remove("update").unwrap())
    }

    #[test]
    fn group_round_trips() {
        assert_eq!(decode(&group().encode()).unwrap(), group());
    }

    #[test]
    fn writes_are_scoped_majority_and_never_upsert() {
        let id: UniqueId = "a.1".into();
        let nonce: UniqueId = "x.2".into();
        let epoch = epoch(2);
        let writes = [
            Request::Join {
                member: member(),
                nonce: nonce.clone(),
            },
            Request::Heartbeat { id: id.clone() },
            Request::Ack {
                id: id.clone(),
                epoch: epoch.clone(),
            },
            Request::Renew {
                id: id.clone(),
                epoch: epoch.clone(),
                routes: routes(),
                lease: Duration::from_secs(9),
                nonce: nonce.clone(),
            },
            Request::Evict {
                id: id.clone(),
                heartbeat: 5,
                epoch,
                nonce: nonce.clone(),
            },
            Request::Leave { id, nonce },
        ];

        for write in writes {
            let command = command("outbox_members", "g", &write, SECOND);
            let query = command.get_document("query").unwrap();
            assert_eq!(query.get_str("_id").unwrap(), "g", "{write:?}");
            assert!(query.contains_key("protocol"), "{write:?}");
            let concern = command.get_document("writeConcern").unwrap();
            assert_eq!(concern.get_str("w").unwrap(), "majority", "{write:?}");
            assert!(!command.contains_key("upsert") && command.get_bool("new").unwrap());
            let members = query.keys().any(|key| key.starts_with("members"));
            assert!(members, "{write:?}");
        }
    }

    /// The filters make concurrent, delayed and duplicated writes harmless.
    #[test]
    fn writes_filter_on_their_preconditions() {
        let id: UniqueId = "a.1".into();
        let nonce: UniqueId = "x.2".into();
        let current = epoch(2);
        let next = doc! { "number": 3_i64, "nonce": "x.2" };
        let epoch_filter = doc! { "epoch.number": 2_i64, "epoch.nonce": "x.1" };
        let filter_with = |member: Document| {
            let mut filter = member;
            filter.extend(epoch_filter.clone());
            filter
        };
        let by_id = doc! { "members.id": "a.1" };
        let route_names = ["amqp/$a", "amqp/b"];

        let ack = Request::Ack {
            id: id.clone(),
            epoch: current.clone(),
        };
        let fields = doc! { "members.$.ackedEpoch": { "number": 2_i64, "nonce": "x.1" } };
        assert_eq!(
            write_parts(&ack),
            (filter_with(by_id.clone()), doc! { "$set": fields }.into())
        );

        let renew = Request::Renew {
            id: id.clone(),
            epoch: current.clone(),
            routes: routes(),
            lease: Duration::from_secs(9),
            nonce: nonce.clone(),
        };
        let update = doc! { "$set": {
            "epoch": next.clone(),
            "members.$.routes": route_names,
            "members.$.lease": 9000_i64,
        }, "$currentDate": { "epochAt": true } };
        assert_eq!(
            write_parts(&renew),
            (filter_with(by_id.clone()), update.into())
        );

        let evict = Request::Evict {
            id: id.clone(),
            heartbeat: 5,
            epoch: current,
            nonce: nonce.clone(),
        };
        let filter = doc! { "members": { "$elemMatch": { "id": "a.1", "heartbeat": 5_i64 } } };
        let update = doc! {
            "$pull": { "members": { "id": "a.1" } },
            "$set": { "epoch": next },
            "$currentDate": { "epochAt": true },
        };
        assert_eq!(write_parts(&evict), (filter_with(filter), update.into()));

        let heartbeat = doc! {
            "$inc": { "members.$.heartbeat": 1_i64 },
            "$currentDate": { "members.$.heartbeatAt": true },
        };
        assert_eq!(
            write_parts(&Request::Heartbeat { id }),
            (by_id, heartbeat.into())
        );

        let (filter, stages) = write_parts(&Request::Join {
            member: member(),
            nonce,
        });
        assert_eq!(filter, doc! { "members.id": { "$ne": "a.1" } });
        let literal = format!("{:?}", doc! { "$literal": route_names });
        assert!(
            format!("{stages:?}").contains(&literal),
            "a `$` in a route name must be escaped: {stages:?}"
        );
    }

    #[test]
    fn write_concern_error_fails_request() {
        let heartbeat = Request::Heartbeat { id: "a.1".into() };
        let mut reply = doc! { "ok": 1, "value": group().encode() };
        let written = parse_response(&heartbeat, &reply).unwrap();
        assert_eq!(written, Response::Written(group()));

        reply.insert("writeConcernError", doc! { "code": 64 });
        assert!(matches!(
            parse_response(&heartbeat, &reply),
            Err(RequestError::Unacknowledged(_))
        ));

        let unmatched = doc! { "ok": 1, "value": null };
        assert_eq!(
            parse_response(&heartbeat, &unmatched).unwrap(),
            Response::Unmatched
        );

        let invalid = doc! { "ok": 1, "value": { "protocol": 1, "epoch": 5 } };
        assert!(matches!(
            parse_response(&heartbeat, &invalid),
            Err(RequestError::Failed(_))
        ));
    }

    #[test]
    fn read_reports_group_state() {
        let read = |batch: Vec<Document>| {
            let reply = doc! { "cursor": { "firstBatch": batch } };
            parse_response(&Request::Read, &reply).unwrap()
        };
        assert_eq!(read(vec![]), Response::Missing);
        assert_eq!(read(vec![group().encode()]), Response::Found(group()));
        assert_eq!(
            read(vec![doc! { "protocol": 2, "epoch": "?" }]),
            Response::Incompatible(2)
        );
    }

    #[test]
    fn duplicate_create_is_unmatched() {
        let create = Request::Create(group());
        let refused = |code: i32| doc! { "n": 0, "writeErrors": [{ "code": code }] };
        assert_eq!(
            parse_response(&create, &refused(DUPLICATE_KEY)).unwrap(),
            Response::Unmatched
        );
        assert!(parse_response(&create, &refused(13)).is_err());
        let created = parse_response(&create, &doc! { "n": 1 }).unwrap();
        assert_eq!(created, Response::Written(group()));
    }
}
