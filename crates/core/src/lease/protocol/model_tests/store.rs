//! An in-memory store that implements `request.rs`, with optional protocol mutations.

use std::time::Duration;

use super::super::{Epoch, GroupState, Member, Request, Response, Routes, UniqueId};

/// A deliberate protocol bug. Each has a test that finds two owners or a stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    Correct,
    /// Members do not wait for their peers to acknowledge an epoch.
    NoWaitForAcks,
    /// Eviction ignores the heartbeat counter. Also disables renewal, which would mask the bug.
    EvictUnconditionally,
    /// An ack applies to the current epoch instead of the one it names.
    AckCurrent,
    /// A heartbeat inserts its member if it is missing.
    HeartbeatUpserts,
    /// Writes count as successful without a majority.
    Unacknowledged,
    /// A heartbeat sets the counter instead of incrementing it.
    AbsoluteHeartbeat,
    /// Creating the group also sets `ackedEpoch`.
    CreatorAcks,
    /// The creator acknowledges without waiting one lease.
    CreatorSkipsWait,
    /// The host uses its last assignment without checking the deadline.
    IgnoreDeadline,
    /// Epochs are compared by number only.
    NoNonce,
    /// A member resumes its epoch after an expiry instead of renewing it.
    IgnoreExpiry,
    /// A member accepts a regression of its own heartbeat counter.
    HeartbeatRegresses,
    /// The host reports `Drained` while work is still in flight.
    DrainedTooEarly,
    /// Peers evict as soon as the owner stops sending, without the safety margin.
    ShortLease,
    /// A joiner counts a member's silence from before its own first read.
    JoinerSkipsLease,
    /// A joiner enters without waiting for heartbeats. Safe, but a crash loop stalls the group.
    NoAdmission,
}

impl Mutation {
    pub fn ignores_expiry(self) -> bool {
        matches!(
            self,
            Mutation::IgnoreExpiry | Mutation::EvictUnconditionally
        )
    }
}

/// An in-flight request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    pub request: Request,
    /// The counter value that [`Mutation::AbsoluteHeartbeat`] writes.
    pub next_heartbeat: u64,
    pub routes: Routes,
}

pub fn apply(stored: &mut Option<GroupState>, envelope: &Envelope, mutation: Mutation) -> Response {
    match &envelope.request {
        Request::Read => stored.clone().map_or(Response::Missing, Response::Found),
        Request::Create(_) if stored.is_some() => Response::Unmatched,
        Request::Create(document) => {
            let mut document = document.clone();
            if mutation == Mutation::CreatorAcks {
                let acked_epoch = Some(document.epoch.clone());
                document.members[0].acked_epoch = acked_epoch;
            }
            Response::Written(stored.insert(document).clone())
        }
        Request::Heartbeat { id } if mutation == Mutation::HeartbeatUpserts => {
            upsert(stored, id, &envelope.routes)
        }
        other => {
            let Some(document) = stored else {
                return Response::Unmatched;
            };
            match write(document, other, envelope.next_heartbeat, mutation) {
                Some(()) => Response::Written(document.clone()),
                None => Response::Unmatched,
            }
        }
    }
}

/// Returns the reply of a stale primary, which applies the request and later rolls it back.
pub fn apply_stale(
    stored: &Option<GroupState>,
    envelope: &Envelope,
    mutation: Mutation,
) -> Response {
    let response = apply(&mut stored.clone(), envelope, mutation);
    match mutation {
        Mutation::Unacknowledged => response,
        _ => Response::Failed,
    }
}

/// Returns `true` if the backup and the document share a member, or either does not exist.
pub fn has_survivor(dump: Option<&GroupState>, document: Option<&GroupState>) -> bool {
    let (Some(dump), Some(document)) = (dump, document) else {
        return true;
    };
    let mut members = dump.members.iter();
    members.any(|member| document.member(&member.id).is_some())
}

fn upsert(stored: &mut Option<GroupState>, id: &UniqueId, routes: &Routes) -> Response {
    let epoch = Epoch {
        number: 1,
        nonce: id.clone(),
    };
    let document = stored.get_or_insert_with(|| GroupState {
        epoch,
        members: Vec::new(),
    });

    if document.member(id).is_none() {
        let acked_epoch = Some(document.epoch.clone());
        document.members.push(Member {
            id: id.clone(),
            heartbeat: 0,
            acked_epoch,
            routes: routes.clone(),
            lease: Duration::ZERO,
        });
    }

    if let Some(member) = find(document, id) {
        member.heartbeat += 1;
    }
    Response::Written(document.clone())
}

fn find<'a>(document: &'a mut GroupState, id: &UniqueId) -> Option<&'a mut Member> {
    document.members.iter_mut().find(|member| member.id == *id)
}

fn write(
    document: &mut GroupState,
    request: &Request,
    next_heartbeat: u64,
    mutation: Mutation,
) -> Option<()> {
    match (mutation, request) {
        (Mutation::AbsoluteHeartbeat, Request::Heartbeat { id }) => {
            find(document, id)?.heartbeat = next_heartbeat;
            Some(())
        }
        (Mutation::AckCurrent, Request::Ack { id, .. }) => {
            let id = id.clone();
            let epoch = document.epoch.clone();
            document.apply(&Request::Ack { id, epoch })
        }
        (
            Mutation::EvictUnconditionally,
            Request::Evict {
                id, epoch, nonce, ..
            },
        ) => document.apply(&Request::Evict {
            id: id.clone(),
            heartbeat: document.member(id)?.heartbeat,
            epoch: epoch.clone(),
            nonce: nonce.clone(),
        }),
        _ => document.apply(request),
    }
}

/// Applies the mutation to an outgoing request.
pub fn mutate_request(mut request: Request, mutation: Mutation) -> Request {
    if mutation == Mutation::NoNonce
        && let Request::Create(GroupState {
            epoch: Epoch { nonce, .. },
            ..
        })
        | Request::Join { nonce, .. }
        | Request::Renew { nonce, .. }
        | Request::Evict { nonce, .. }
        | Request::Leave { nonce, .. } = &mut request
    {
        *nonce = "".into();
    }
    request
}

/// Applies the mutation to an incoming response.
pub fn mutate_response(response: Response, me: Option<&Member>, mutation: Mutation) -> Response {
    let mut document = match response {
        Response::Found(mut document) if mutation == Mutation::NoAdmission => {
            document.members.clear();
            return Response::Found(document);
        }
        Response::Written(document) => document,
        other => return other,
    };

    let epoch = document.epoch.clone();
    for member in &mut document.members {
        match mutation {
            Mutation::NoWaitForAcks => member.acked_epoch = Some(epoch.clone()),
            Mutation::CreatorSkipsWait if member.acked_epoch.is_none() => {
                member.acked_epoch = Some(Epoch {
                    number: 0,
                    nonce: "placeholder".into(),
                });
            }
            Mutation::HeartbeatRegresses if me.is_some_and(|me| me.id == member.id) => {
                member.heartbeat = member.heartbeat.max(me.map_or(0, |me| me.heartbeat + 1));
            }
            _ => {}
        }
    }
    Response::Written(document)
}
