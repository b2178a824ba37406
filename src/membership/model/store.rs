//! The store the model believes in: `request.rs` taken literally, and every way of getting it wrong.

use std::time::Duration;

use super::super::{Document, Epoch, Member, Name, Outcome, Request, Routes};

/// What is broken, on purpose. Each has an execution with two owners, and a test that finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Variant {
    Sound,
    /// A reply passes for one in which every member has seen the epoch.
    NoWaitForSeen,
    /// An eviction does not look at the beat, and a lapse is forgotten: renewing after one covers for the beat.
    EvictAnyBeat,
    /// An ack sets whatever epoch the document has.
    AckCurrent,
    /// A beat that finds no member puts one there.
    BeatUpserts,
    /// What a primary shows before a majority has it passes for written.
    Unacknowledged,
    /// A beat writes the value it counted to itself.
    AbsoluteBeat,
    /// A creation sets `seen`.
    CreatorSees,
    /// A creator does not wait.
    CreatorHurries,
    /// The host asks what it was last told and not what time it is.
    FlagNotDeadline,
    /// Epochs are numbers only.
    NoNonce,
    /// The epoch one lapsed in is taken up again, however long ago.
    LapseForgotten,
    /// The own beat may go back.
    BeatMayGoBack,
    /// The host says "drained" and is not.
    DrainedTooEarly,
    /// Others evict at the moment in which the owner stops, and not a beat later.
    LeaseIsStop,
}

impl Variant {
    pub fn forgets(self) -> bool {
        matches!(self, Variant::LapseForgotten | Variant::EvictAnyBeat)
    }
}

/// A request on its way.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Letter {
    pub request: Request,
    /// For `AbsoluteBeat`: what the sender believes its next beat to be.
    pub absolute: u64,
    pub routes: Routes,
}

pub fn apply(slot: &mut Option<Document>, letter: &Letter, variant: Variant) -> Outcome {
    match &letter.request {
        Request::Look => slot.clone().map_or(Outcome::Missing, Outcome::Shown),
        Request::Create(_) if slot.is_some() => Outcome::Unmatched,
        Request::Create(document) => {
            let mut document = document.clone();
            if variant == Variant::CreatorSees {
                let seen = Some(document.epoch.clone());
                document.members[0].seen = seen;
            }
            Outcome::Written(slot.insert(document).clone())
        }
        Request::Beat { id } if variant == Variant::BeatUpserts => upsert(slot, id, &letter.routes),
        other => {
            let Some(document) = slot else {
                return Outcome::Unmatched;
            };
            match write(document, other, letter.absolute, variant) {
                Some(()) => Outcome::Written(document.clone()),
                None => Outcome::Unmatched,
            }
        }
    }
}

/// What a primary answers that has lost its majority: it applies the request, shows that, and loses it again.
pub fn apply_stale(slot: &Option<Document>, letter: &Letter, variant: Variant) -> Outcome {
    let shown = apply(&mut slot.clone(), letter, variant);
    match variant {
        Variant::Unacknowledged => shown,
        _ => Outcome::Failed,
    }
}

/// Whether somebody who is in the dump still is in the document. Where one of the two is missing, nobody is missed.
pub fn has_survivor(dump: Option<&Document>, document: Option<&Document>) -> bool {
    let (Some(dump), Some(document)) = (dump, document) else {
        return true;
    };
    let mut members = dump.members.iter();
    members.any(|member| document.member(&member.id).is_some())
}

fn upsert(slot: &mut Option<Document>, id: &Name, routes: &Routes) -> Outcome {
    let epoch = Epoch {
        number: 1,
        nonce: id.clone(),
    };
    let document = slot.get_or_insert_with(|| Document {
        epoch,
        members: Vec::new(),
    });
    if document.member(id).is_none() {
        let seen = Some(document.epoch.clone());
        document.members.push(Member {
            id: id.clone(),
            beat: 0,
            seen,
            routes: routes.clone(),
            lease: Duration::ZERO,
        });
    }
    if let Some(member) = find(document, id) {
        member.beat += 1;
    }
    Outcome::Written(document.clone())
}

fn find<'a>(document: &'a mut Document, id: &Name) -> Option<&'a mut Member> {
    document.members.iter_mut().find(|member| member.id == *id)
}

fn write(
    document: &mut Document,
    request: &Request,
    absolute: u64,
    variant: Variant,
) -> Option<()> {
    match request {
        Request::Look | Request::Create(_) => return None,
        Request::Join { member, nonce } => {
            if document.member(&member.id).is_some() {
                return None;
            }
            document.epoch = document.epoch.after(nonce.clone());
            let seen = Some(document.epoch.clone());
            document.members.push(Member {
                seen,
                ..member.clone()
            });
        }
        Request::Beat { id } => {
            let member = find(document, id)?;
            member.beat = if variant == Variant::AbsoluteBeat {
                absolute
            } else {
                member.beat + 1
            };
        }
        Request::Ack { id, epoch } => {
            let current = document.epoch.clone();
            if current != *epoch && variant != Variant::AckCurrent {
                return None;
            }
            find(document, id)?.seen = Some(current);
        }
        Request::Renew {
            id,
            epoch,
            routes,
            nonce,
        } => {
            if document.epoch != *epoch {
                return None;
            }
            find(document, id)?.routes = routes.clone();
            document.epoch = document.epoch.after(nonce.clone());
        }
        Request::Evict {
            id,
            beat,
            epoch,
            nonce,
        } => {
            let victim = find(document, id)?;
            if (victim.beat != *beat && variant != Variant::EvictAnyBeat)
                || document.epoch != *epoch
            {
                return None;
            }
            remove(document, id, nonce);
        }
        Request::Leave { id, nonce } => {
            find(document, id)?;
            remove(document, id, nonce);
        }
    }
    Some(())
}

fn remove(document: &mut Document, id: &Name, nonce: &Name) {
    document.members.retain(|member| member.id != *id);
    document.epoch = document.epoch.after(nonce.clone());
}

/// What a broken replica makes of its own request before it leaves.
pub fn distort(mut request: Request, variant: Variant) -> Request {
    if variant == Variant::NoNonce
        && let Request::Create(Document {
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

/// What a broken replica reads into a reply.
pub fn misread(outcome: Outcome, me: Option<&Member>, variant: Variant) -> Outcome {
    let Outcome::Written(mut document) = outcome else {
        return outcome;
    };
    let epoch = document.epoch.clone();
    for member in &mut document.members {
        match variant {
            Variant::NoWaitForSeen => member.seen = Some(epoch.clone()),
            Variant::CreatorHurries if member.seen.is_none() => {
                member.seen = Some(Epoch {
                    number: 0,
                    nonce: "hurry".into(),
                });
            }
            Variant::BeatMayGoBack if me.is_some_and(|me| me.id == member.id) => {
                member.beat = member.beat.max(me.map_or(0, |me| me.beat + 1));
            }
            _ => {}
        }
    }
    Outcome::Written(document)
}
