//! Step-by-step unit tests of the protocol.

use std::time::Duration;

use crate::model::lane::Slot;

use super::*;

const HEARTBEAT: Duration = Duration::from_secs(2);

fn at(millis: u64) -> BootInstant {
    BootInstant(Duration::from_millis(millis))
}

fn routes() -> Routes {
    Routes::new([Route::from("amqp/created")].into())
}

fn new_protocol() -> Protocol {
    Protocol::new("self", routes(), Timing::new(HEARTBEAT), at(0))
}

fn sent_request(outputs: &[Output]) -> Option<(u64, Request)> {
    outputs.iter().find_map(|output| match output {
        Output::Send {
            request_id,
            request,
        } => Some((*request_id, request.clone())),
        Output::Drain { .. } | Output::Abort { .. } | Output::Assigned(_) => None,
    })
}

fn reply(protocol: &mut Protocol, millis: u64, request_id: u64, response: Response) -> Vec<Output> {
    protocol.step(
        at(millis),
        Input::Reply {
            request_id,
            response,
        },
    )
}

fn owns(protocol: &Protocol, lane: u8, millis: u64) -> bool {
    protocol.assignment().as_ref().is_ok_and(|ownership| {
        let mut slots = ownership.slots.iter();
        let slot = slots.find_map(|(route, slot)| (&**route == "amqp/created").then_some(*slot));
        at(millis) < ownership.until && slot.is_some_and(|slot| slot.owns(lane))
    })
}

fn peer_group(acked: bool) -> GroupState {
    let epoch = Epoch {
        number: 1,
        nonce: "other.2".into(),
    };
    let acked = acked.then(|| epoch.clone());
    GroupState {
        epoch,
        members: vec![Member {
            id: "other.1".into(),
            heartbeat: 9,
            acked_epoch: acked,
            routes: routes(),
            lease: 3 * HEARTBEAT,
        }],
    }
}

/// Returns the document after our join, with or without the peer's acknowledgement.
fn joined(request: &Request, acknowledged: bool) -> GroupState {
    let Request::Join { member, nonce } = request else {
        panic!("not a join: {request:?}")
    };

    let mut document = peer_group(true);
    document.epoch = document.epoch.successor(nonce.clone());
    let acked = Some(document.epoch.clone());
    document.members.push(Member {
        acked_epoch: acked.clone(),
        ..member.clone()
    });
    if acknowledged {
        document.members[0].acked_epoch = acked;
    }
    document
}

fn after_heartbeat(document: &GroupState) -> GroupState {
    let mut document = document.clone();
    document.members[1].heartbeat += 1;
    document
}

/// Returns a member that owns the odd lanes and sent its join at 20 ms.
fn owner() -> (Protocol, GroupState) {
    let mut protocol = new_protocol();
    let (request_id, _) = sent_request(&protocol.step(at(10), Input::Tick)).expect("a read");

    // The peer joins between the read and our join.
    let mut empty = peer_group(true);
    empty.members.clear();
    let outputs = reply(&mut protocol, 20, request_id, Response::Found(empty));
    let (request_id, join) = sent_request(&outputs).expect("a join");

    let document = joined(&join, true);
    reply(
        &mut protocol,
        30,
        request_id,
        Response::Written(document.clone()),
    );

    assert!(owns(&protocol, 1, 30) && !owns(&protocol, 2, 30));
    (protocol, document)
}

/// Answers the read that is due at `millis`, and returns the request that follows.
fn read(protocol: &mut Protocol, millis: u64, document: &GroupState) -> Option<(u64, Request)> {
    let (request_id, request) = sent_request(&protocol.step(at(millis), Input::Tick))?;
    assert_eq!(request, Request::Read);
    let found = Response::Found(document.clone());
    sent_request(&reply(protocol, millis, request_id, found))
}

#[test]
fn joiner_waits_only_for_members_of_its_first_read() {
    let mut protocol = new_protocol();
    let mut document = peer_group(true);
    assert_eq!(read(&mut protocol, 0, &document), None);
    assert_eq!(read(&mut protocol, 500, &document), None);

    document.members[0].heartbeat += 1;
    document.members.push(Member {
        id: "later.1".into(),
        ..document.members[0].clone()
    });
    let next = read(&mut protocol, 1000, &document);
    assert!(matches!(next, Some((_, Request::Join { .. }))), "{next:?}");
}

#[test]
fn joiner_evicts_dead_member_after_one_lease() {
    let mut protocol = new_protocol();
    let document = peer_group(true);
    for millis in (0..6000).step_by(500) {
        assert_eq!(read(&mut protocol, millis, &document), None);
    }

    let (request_id, join) = read(&mut protocol, 6000, &document).expect("a join");
    let written = Response::Written(joined(&join, false));
    let next = sent_request(&reply(&mut protocol, 6010, request_id, written));
    assert!(matches!(next, Some((_, Request::Evict { .. }))), "{next:?}");
}

#[test]
fn slots_do_not_depend_on_join_order() {
    let mut document = peer_group(true);
    document.members.push(Member {
        id: "another.1".into(),
        ..document.members[0].clone()
    });

    let route = Route::from("amqp/created");
    assert_eq!(document.slot("another.1", &route), Slot::new(0, 2));
    document.members.reverse();
    assert_eq!(document.slot("another.1", &route), Slot::new(0, 2));
}

#[test]
fn unknown_protocol_is_polled_every_heartbeat() {
    let mut protocol = new_protocol();
    let (request_id, request) = sent_request(&protocol.step(at(10), Input::Tick)).expect("a read");
    assert_eq!(request, Request::Read);

    let outputs = reply(&mut protocol, 20, request_id, Response::Incompatible(2));
    assert_eq!(
        outputs,
        vec![Output::Assigned(Err(IdleReason::Incompatible(2)))]
    );

    assert_eq!(protocol.next_tick(), at(2020));
    assert_eq!(sent_request(&protocol.step(at(2019), Input::Tick)), None);
    assert_eq!(
        sent_request(&protocol.step(at(2020), Input::Tick)).map(|(_, request)| request),
        Some(Request::Read)
    );
}

#[test]
fn ownership_expires_without_input() {
    let (protocol, _) = owner();
    assert!(owns(&protocol, 1, 4019));
    assert!(
        !owns(&protocol, 1, 4020),
        "ownership must end two heartbeats after the join was sent, without any input"
    );
}

#[test]
fn late_reply_is_ignored() {
    let (mut protocol, document) = owner();
    let (request_id, _) = sent_request(&protocol.step(at(2020), Input::Tick)).expect("a heartbeat");
    reply(
        &mut protocol,
        3520,
        request_id,
        Response::Written(after_heartbeat(&document)),
    );

    assert!(
        !owns(&protocol, 1, 4020),
        "a reply after the request timeout must not extend the lease"
    );
}

#[test]
fn deadline_counts_from_send_time() {
    let (mut protocol, document) = owner();
    let (request_id, _) = sent_request(&protocol.step(at(2020), Input::Tick)).expect("a heartbeat");
    reply(
        &mut protocol,
        3000,
        request_id,
        Response::Written(after_heartbeat(&document)),
    );

    assert!(owns(&protocol, 1, 6019) && !owns(&protocol, 1, 6020));
}

#[test]
fn new_epoch_is_acked_only_after_drain() {
    let (mut protocol, document) = owner();
    let (request_id, _) = sent_request(&protocol.step(at(2020), Input::Tick)).expect("a heartbeat");
    let mut document = after_heartbeat(&document);
    document.epoch = document.epoch.successor("third.1".into());

    let outputs = reply(
        &mut protocol,
        2030,
        request_id,
        Response::Written(document.clone()),
    );
    assert!(outputs.contains(&Output::Drain { revocation: 1 }) && sent_request(&outputs).is_none());
    assert!(!owns(&protocol, 1, 2030));

    let outputs = protocol.step(at(2040), Input::Drained { revocation: 1 });
    let ack = Request::Ack {
        id: document.members[1].id.clone(),
        epoch: document.epoch,
    };
    assert_eq!(
        sent_request(&outputs).map(|(_, request)| request),
        Some(ack)
    );
}

#[test]
fn aborts_in_flight_work_at_deadline() {
    let (mut protocol, _) = owner();
    protocol.step(at(2020), Input::Tick);
    assert!(
        !protocol
            .step(at(5019), Input::Tick)
            .contains(&Output::Abort { revocation: 1 })
    );
    assert!(
        protocol
            .step(at(5020), Input::Tick)
            .contains(&Output::Abort { revocation: 1 })
    );
}

#[test]
fn leave_is_the_last_write() {
    let (mut protocol, _) = owner();
    let outputs = protocol.step(at(100), Input::Leave);
    assert!(outputs.contains(&Output::Drain { revocation: 1 }) && sent_request(&outputs).is_none());

    let (request_id, request) =
        sent_request(&protocol.step(at(200), Input::Drained { revocation: 1 })).expect("a leave");
    assert!(matches!(request, Request::Leave { .. }));

    reply(
        &mut protocol,
        210,
        request_id,
        Response::Written(peer_group(true)),
    );
    assert!(protocol.has_left() && protocol.step(at(9000), Input::Tick).is_empty());
}

#[test]
fn waiting_creator_leaves_without_writing() {
    let mut protocol = new_protocol();
    let (request_id, _) = sent_request(&protocol.step(at(10), Input::Tick)).expect("a read");
    let (request_id, request) =
        sent_request(&reply(&mut protocol, 20, request_id, Response::Missing)).expect("a create");

    let Request::Create(document) = request else {
        panic!("{request:?}")
    };
    assert_eq!(document.members[0].acked_epoch, None, "a creator must wait");

    reply(&mut protocol, 30, request_id, Response::Written(document));
    assert_eq!(*protocol.assignment(), Err(IdleReason::Waiting));

    assert_eq!(sent_request(&protocol.step(at(40), Input::Leave)), None);
    assert!(protocol.has_left());
}

#[test]
fn first_128_serving_members_get_slots() {
    let mut document = peer_group(true);
    let no_routes: Routes = Routes::default();
    document.members = (0..140)
        .map(|i| Member {
            id: format!("{i:03}").into(),
            heartbeat: 0,
            acked_epoch: None,
            routes: if i == 0 { no_routes.clone() } else { routes() },
            lease: 3 * HEARTBEAT,
        })
        .collect();

    let route = Route::from("amqp/created");
    assert_eq!(document.slot("000", &route), None);
    assert_eq!(document.slot("001", &route), Slot::new(0, 128));
    assert_eq!(document.slot("128", &route), Slot::new(127, 128));
    assert_eq!(document.slot("129", &route), None);
}
