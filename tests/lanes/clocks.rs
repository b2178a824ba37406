//! Wall clocks that are wrong, and ones that jump. None of them is compared with another's.

use libtest_mimic::Trial;
use rustix::time::ClockId;

use crate::{
    stage::{PATIENCE, Stage, assert_one_owner},
    support::{ClockOffset, eventually},
    timeline, trial,
};

pub fn tests() -> Vec<Trial> {
    vec![
        trial!(wall_clocks_apart_change_nothing),
        trial!(a_wall_clock_that_runs_ahead_is_a_reason_to_doubt),
    ]
}

fn wall_clock(offset_secs: i64) -> ClockOffset {
    let clock = ClockOffset::new(ClockId::Realtime);
    clock.set_secs(offset_secs);
    clock
}

async fn wall_clocks_apart_change_nothing() {
    let stage = Stage::shared().await.unhurried();
    let consumer = stage.consume().await;
    let (fast, slow) = (wall_clock(60), wall_clock(-60));
    let mut crew = vec![
        stage.casting().with_clock(&fast).start(),
        stage.casting().with_clock(&slow).start(),
        stage.casting().start(),
    ];
    stage.whole(&crew).await;
    stage.seed(3_000).await;
    assert_eq!(stage.all_arrive(&consumer).await.len(), 0);
    let changes = |crew: &[crate::crew::Replica]| -> usize {
        crew.iter().map(|replica| replica.count("owns lanes")).sum()
    };
    let before = changes(&crew);
    for replica in &mut crew {
        replica.write(50).await;
    }
    // Time is the subject.
    tokio::time::sleep(stage.beat * 3).await;
    for replica in &mut crew {
        replica.write_no_more().await;
    }
    // Of a clock that is behind, rows are due when they are written, and may be swept beside their writer; of one that
    // is ahead, only their writer sends them for a minute.
    println!(
        "clocks a minute off: {} repeated",
        stage.all_arrive(&consumer).await.len()
    );
    assert_eq!(changes(&crew), before, "nobody lost or gained a lane");
    assert_one_owner(&crew);
}

async fn a_wall_clock_that_runs_ahead_is_a_reason_to_doubt() {
    let stage = Stage::shared().await;
    let consumer = stage.consume().await;
    let clock = wall_clock(0);
    let mut crew = vec![
        stage.casting().with_clock(&clock).start(),
        stage.casting().start(),
    ];
    stage.whole(&crew).await;
    clock.set_secs(-60);
    // Time is the subject.
    tokio::time::sleep(stage.beat * 5).await;
    assert_eq!(
        crew[0].count("was this machine stopped"),
        0,
        "back is no reason"
    );
    stage.seed(3_000).await;
    clock.set_secs(60);
    eventually(PATIENCE, "it doubts", async || {
        crew[0].count("was this machine stopped") == 1
    })
    .await;
    stage.whole(&crew).await;
    println!(
        "a jump of two minutes: {} repeated",
        stage.all_arrive(&consumer).await.len()
    );
    eventually(PATIENCE, "it has lanes again", async || {
        let now = timeline::now();
        crew.iter().all(|replica| replica.share(now) == 64)
    })
    .await;
    crew[0].stop().await;
    assert_one_owner(&crew);
}
