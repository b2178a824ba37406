//! A machine that is suspended in the middle of a batch: timers stand still meanwhile, leases do not.

use std::time::Duration;

use bson::doc;
use libtest_mimic::Trial;
use rustix::time::ClockId;
use tokio::time::Instant;

use crate::{
    crew::{Casting, Replica},
    dose,
    stage::{PATIENCE, Stage, assert_one_owner},
    support::{Cable, Checker, ClockOffset, eventually, servers},
    timeline, trial,
};

/// Rows in flight of the replica that is suspended.
const BURST: usize = 20;

const ROWS: i32 = 1_280;

pub fn tests() -> Vec<Trial> {
    vec![
        trial!(suspended_it_begins_nothing_more),
        trial!(suspended_and_back_it_renews_what_it_owned),
        trial!(suspended_for_long_a_static_slot_begins_nothing_more),
    ]
}

/// The clock of one process that counts suspension. It can be told that there was one, and no other clock knows.
struct Suspension {
    clock: ClockOffset,
    total: Duration,
}

impl Suspension {
    fn new() -> Self {
        Self {
            clock: ClockOffset::new(ClockId::Boottime),
            total: Duration::ZERO,
        }
    }

    fn of(&self, casting: Casting) -> Casting {
        casting.with_clock(&self.clock)
    }

    fn suspend(&mut self, replica: &mut Replica, length: Duration) {
        self.total += length;
        let total = timeline::nanos(self.total) as i64;
        self.clock.set_nanos(total);
        replica.was_suspended(timeline::now(), length);
    }
}

/// One that can be suspended and sends slowly, so that it is in the middle of its rows, and maybe others.
struct Scene {
    stage: Stage,
    consumer: Checker,
    crew: Vec<Replica>,
    clock: Suspension,
    /// Its way to MongoDB.
    link: Cable,
    _slow: Cable,
}

impl Scene {
    async fn new() -> Self {
        let mut scene = Self::alone(|casting| casting).await;
        scene.crew.push(scene.stage.casting().start());
        scene.stage.whole(&scene.crew).await;
        scene
    }

    async fn alone(altered: impl FnOnce(Casting) -> Casting) -> Self {
        let stage = Stage::shared().await;
        let (mongo, clock) = (servers().await.mongo, Suspension::new());
        let link = Cable::to(mongo.port(mongo.primary_index().await)).await;
        let slow = Cable::to(servers().await.rabbit.port()).await;
        slow.delay(Duration::from_millis(100));
        let amqp = format!("amqp://guest:guest@127.0.0.1:{}/%2f", slow.port());
        let casting = clock
            .of(stage.casting())
            .with("TOA_OUTBOX_MONGODB", stage.mongo_by(link.port()))
            .with("TOA_OUTBOX_AMQP", amqp)
            .with("TOA_OUTBOX_MAX_IN_FLIGHT", BURST);
        Self {
            consumer: stage.consume().await,
            crew: vec![altered(casting).start()],
            stage,
            clock,
            link,
            _slow: slow,
        }
    }

    /// Until only rows of the slow one are left, and it is at them.
    async fn in_the_middle(&self) {
        let before = self.consumer.distinct();
        self.stage.seed(ROWS).await;
        eventually(PATIENCE, "the other has sent its share", async || {
            let now = timeline::now();
            let spans = self.crew[1].spans();
            let owned = |lane: &i32| spans.iter().any(|span| span.owns(*lane as u8, now));
            let lanes: Vec<i32> = (0..128).filter(owned).collect();
            let left = doc! { "published": false, "lane": { "$in": &lanes } };
            lanes.len() == 64 && self.stage.rows().count_documents(left).await.unwrap() == 0
        })
        .await;
        let left = before + ROWS as usize - self.consumer.distinct();
        assert!(left > 5 * BURST, "in the middle: {left}");
    }

    fn suspend(&mut self) {
        let length = self.stage.beat * 9;
        self.clock.suspend(&mut self.crew[0], length);
    }

    fn lapses(&self) -> usize {
        self.crew[0].count("no sign of life was acknowledged")
    }

    async fn lapses_again(&self, before: usize) {
        eventually(PATIENCE, "it knows that it owns nothing", async || {
            self.lapses() > before
        })
        .await;
        // Only the one clock tells.
        assert_eq!(self.crew[0].count("was this machine stopped"), 0);
    }
}

/// And it cannot ask, so the other takes over.
async fn suspended_it_begins_nothing_more() {
    let mut scene = Scene::new().await;
    for _ in 0..dose(1, 10) {
        scene.in_the_middle().await;
        let before = scene.lapses();
        scene.link.cut();
        scene.suspend();
        let (woken, begun) = (timeline::now(), Instant::now());
        scene.lapses_again(before).await;
        scene.stage.whole_of(&scene.crew, 1).await;
        let spans = scene.crew[1].spans();
        let took_over = spans.iter().map(|span| span.from).find(|&at| at > woken);
        let until = begun + Duration::from_nanos(took_over.unwrap() - woken);
        let deliveries = scene.consumer.received();
        let late = deliveries
            .iter()
            .filter(|delivery| begun < delivery.at && delivery.at < until);
        let late = late.count();
        println!("suspended: {late} sent after that");
        // What the client had taken already may leave with the next breath, and what left before may still be on its way to the consumer; nothing is
        // started.
        assert!(late <= 2 * BURST, "{late}");
        scene.link.mend();
        scene.stage.whole(&scene.crew).await;
        scene.stage.all_arrive(&scene.consumer).await;
    }
    scene.crew[0].stop().await;
    assert_one_owner(&scene.crew);
}

/// Nobody else noticed anything.
async fn suspended_and_back_it_renews_what_it_owned() {
    let mut scene = Scene::new().await;
    for _ in 0..dose(1, 10) {
        scene.in_the_middle().await;
        let before = scene.lapses();
        scene.suspend();
        scene.lapses_again(before).await;
        let took = scene.stage.whole(&scene.crew).await;
        let repeated = scene.stage.all_arrive(&scene.consumer).await.len();
        println!("suspended: owned again after {took:.2?}, {repeated} repeated so far");
    }
    scene.crew[0].stop().await;
    assert_one_owner(&scene.crew);
}

/// Others may have its routes by then, and it cannot ask.
async fn suspended_for_long_a_static_slot_begins_nothing_more() {
    let mut scene = Scene::alone(|casting| casting.with("TOA_OUTBOX_SLOT", "0/1")).await;
    scene.stage.seed(ROWS).await;
    scene.consumer.wait_for(5 * BURST, PATIENCE).await;
    scene.link.cut();
    let length = scene.stage.beat * 80;
    scene.clock.suspend(&mut scene.crew[0], length);
    let sent = scene.consumer.count();
    // Time is the subject: it could send ten times what may be in flight.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let late = scene.consumer.count() - sent;
    println!("suspended for long: {late} sent after that");
    assert!(late <= 2 * BURST, "{late}");
    scene.link.mend();
    scene.stage.all_arrive(&scene.consumer).await;
}
