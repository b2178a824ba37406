//! One exchange, or one queue, that the broker has trouble with beside others that are well.

use std::time::Duration;

use lapin::ExchangeKind;
use tokio::{
    process::Command,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    process::{PATIENCE, Sidecar},
    road::Road,
    support::{Admin, eventually, servers},
    town::Town,
};

/// Starts it with an address to ask it at.
fn start(town: &Town) -> Sidecar {
    let mut settings = town.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    Sidecar::start(&settings)
}

/// Waits until what it shows there has this text.
async fn shows(sidecar: &Sidecar, path: &str, text: &str) {
    eventually(PATIENCE, &format!("{path} shows {text:?}"), async || {
        sidecar.get(path).await.1.contains(text)
    })
    .await;
}

/// What the program answers an operator.
async fn asks(town: &Town, args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.args(args).env("TOA_ATOMICITY_INTERVAL", "300");
    command
        .env("TOA_OUTBOX_MONGODB", &town.mongodb)
        .env("TOA_OUTBOX_AMQP", &town.amqp);
    let output = command.output().await.unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn a_queue_that_hangs_holds_up_no_other() {
    let rabbit = &servers().await.rabbit;
    let town = Town::on(servers().await.mongo, &rabbit.uri()).await;
    let town = town.unhurried();
    let healthy = town.consumer().await;
    let admin = Admin::of(&rabbit.uri()).await;
    let hangs = admin.queue(&town.exchange("updated")).await;
    town.write(1).await;
    town.update(1).await;
    let sidecar = town.sidecar();
    town.settled().await;

    rabbit.hang(&hangs).await;
    // As a service writes, for longer than the broker has patience with a connection that waits for this queue.
    let rounds = 60;
    let mut slowest = Duration::ZERO;
    for round in 1..=rounds {
        town.update(50).await;
        let written = Instant::now();
        town.write(5).await;
        healthy.wait_for(1 + round * 5, PATIENCE / 4).await;
        slowest = slowest.max(written.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    println!("the slowest round took {slowest:?}");
    assert!(healthy.duplicates().is_empty());

    rabbit.revive(&hangs).await;
    town.settled().await;
    assert!(admin.depth(&hangs).await as usize > rounds * 50);
    assert!(sidecar.stop().await.success());
}

/// A row has two messages: one goes to a queue that hangs, and the other was refused before it found room.
#[tokio::test]
async fn a_message_that_was_refused_does_not_wait_for_another_of_its_row_that_hangs() {
    let rabbit = &servers().await.rabbit;
    let road = Road::on(Town::on(servers().await.mongo, &rabbit.uri()).await).await;
    let town = &road.town;
    let admin = Admin::of(&rabbit.uri()).await;
    let full = admin.full_queue(&town.exchange("created"), 1).await;
    let hangs = admin.queue(&town.exchange("sync")).await;
    let sidecar = road.start_with_broker(&road.pots("\"created\", \"sync\"", ""));
    // The queue takes one message, and has no room for the next.
    town.write(1).await;
    town.settled().await;
    rabbit.hang(&hangs).await;
    town.write(1).await;
    eventually(PATIENCE, "it is refused", async || {
        !sidecar.said(&town.exchange("created")).is_empty()
    })
    .await;

    let healthy = town.consumer().await;
    admin.delete_queue(&full).await;
    healthy.wait_for(1, PATIENCE / 4).await;
    rabbit.revive(&hangs).await;
    town.settled().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn a_full_queue_floods_no_other_of_its_exchange() {
    // Who loses its lanes on a busy machine leaves what is new to the next sweep.
    let town = Town::shared().await.unhurried();
    let healthy = town.consumer().await;
    let admin = Admin::of(&town.amqp).await;
    let full = admin.full_queue(&town.exchange("created"), 10).await;
    let rows = 400;
    town.write(rows).await;
    let mut settings = town.settings();
    settings.push(("MAX_IN_FLIGHT", "10".into()));
    let sidecar = Sidecar::start(&settings);
    town.owned(&sidecar).await;
    // Time is the subject: how often it is repeated while it is refused.
    sleep_until(Instant::now() + Duration::from_secs(10)).await;
    let (count, most) = (healthy.count(), healthy.most_often());
    println!("{count} deliveries, one of them {most} times");
    assert!(count <= rows + 50 && most <= 8, "{count}, {most} times");

    // What is new goes to the others all the same, but for a row that a sweep meets before the change stream has told of it.
    let before = healthy.distinct();
    for _ in 0..10 {
        town.write(1).await;
        sleep(Duration::from_millis(200)).await;
    }
    healthy.wait_for(before + 5, PATIENCE / 2).await;
    admin.delete_queue(&full).await;
    town.settled().await;
    healthy.wait_for(rows + 10, PATIENCE).await;
    assert_eq!(healthy.distinct(), rows + 10);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn a_full_queue_is_to_blame_and_not_the_messages_that_it_refuses() {
    let town = Town::shared().await;
    let healthy = town.consumer().await;
    let admin = Admin::of(&town.amqp).await;
    let full = admin.full_queue(&town.exchange("created"), 1).await;
    town.write(5).await;
    let sidecar = start(&town);
    healthy.wait_for(5, PATIENCE).await;
    let mut refused = String::new();
    eventually(PATIENCE, "status lists the failure", async || {
        let answer = asks(&town, &["status"]).await;
        let line = answer
            .lines()
            .skip_while(|line| !line.starts_with("DELIVERIES"))
            .find(|line| line.contains("nack"));
        refused = line.unwrap_or_default().to_owned();
        !refused.is_empty()
    })
    .await;
    assert!(refused.contains("destination"), "{refused}");
    admin.delete_queue(&full).await;
    town.settled().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn an_exchange_without_a_queue_is_said_once() {
    let town = Town::shared().await;
    town.write(100).await;
    let exchange = town.exchange("created");
    let sidecar = start(&town);
    town.settled().await;
    town.write(100).await;
    town.settled().await;
    let said = format!("exchange {exchange} has no queue, messages are dropped");
    sidecar.says(&said).await;
    assert_eq!(sidecar.said(&said).len(), 1);
    let gauge = format!("toa_outbox_exchange_without_queue{{exchange=\"{exchange}\"}}");
    shows(&sidecar, "/metrics", &format!("{gauge} 1")).await;
    shows(&sidecar, "/readyz", &exchange).await;

    let consumer = town.consumer().await;
    town.write(1).await;
    consumer.wait_for(1, PATIENCE).await;
    shows(&sidecar, "/metrics", &format!("{gauge} 0")).await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn check_and_show_name_an_exchange_without_a_queue() {
    let town = Town::shared().await;
    let ids = town.write(1).await;
    let sidecar = start(&town);
    town.settled().await;
    let said = format!("exchange {}", town.exchange("created"));
    eventually(PATIENCE, "check says it", async || {
        let answer = asks(&town, &["check"]).await;
        answer
            .lines()
            .any(|line| line.contains(&said) && line.contains("no queue"))
    })
    .await;
    let shown = asks(&town, &["show", &ids[0]]).await;
    assert!(
        shown.contains(&format!("{said}: it has no queue")),
        "{shown}"
    );
    assert!(sidecar.stop().await.success());
}

/// A town with an exchange of another type in the way of its updates.
async fn with_a_wrong_exchange() -> (Town, Admin) {
    let town = Town::shared().await;
    let admin = Admin::of(&town.amqp).await;
    let wrong = town.exchange("updated");
    admin.declare_as(&wrong, ExchangeKind::Topic).await;
    (town, admin)
}

#[tokio::test]
async fn an_exchange_that_keeps_its_messages_back_is_named_and_delays_no_other() {
    let (town, admin) = with_a_wrong_exchange().await;
    let created = town.consumer().await;
    town.update(50).await;
    town.write(50).await;
    let sidecar = start(&town);
    created.wait_for(50, PATIENCE).await;
    let wrong = town.exchange("updated");
    let gauge = format!("toa_outbox_exchange_resting{{exchange=\"{wrong}\"}}");
    shows(&sidecar, "/metrics", &format!("{gauge} 1")).await;
    shows(&sidecar, "/readyz", &format!("{wrong} for ")).await;
    sidecar.says("publish failed, retrying later").await;
    let said = sidecar.said("publish failed, retrying later");
    assert!(
        said.len() == 1 && said[0].contains("durable fanout"),
        "{said:?}"
    );

    admin.delete(&wrong).await;
    town.settled().await;
    shows(&sidecar, "/metrics", &format!("{gauge} 0")).await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn status_names_an_exchange_that_keeps_rows_back() {
    let (town, _admin) = with_a_wrong_exchange().await;
    town.update(1).await;
    let sidecar = start(&town);
    let wrong = town.exchange("updated");
    shows(&sidecar, "/readyz", &wrong).await;
    eventually(PATIENCE, "status says it", async || {
        let answer = asks(&town, &["status"]).await;
        let names = |line: &str| line.contains(&wrong) && line.contains("durable fanout");
        answer.lines().any(names)
    })
    .await;
    assert!(sidecar.stop().await.success());
}

/// The client of the broker writes all that it sends into its log, byte by byte.
#[tokio::test]
async fn no_filter_of_the_log_shows_the_password() {
    let town = Town::shared().await;
    let consumer = town.consumer().await;
    town.write(1).await;
    let mut settings = town.settings();
    let filter = "info,lapin=trace,lapin::io_loop=trace,lapin::frames=trace,amq_protocol=trace";
    settings.push(("LOG_LEVEL", filter.into()));
    let sidecar = Sidecar::start(&settings);
    consumer.wait_for(1, PATIENCE).await;
    let guest: Vec<String> = b"guest".iter().map(u8::to_string).collect();
    let told = sidecar.said(&guest.join(", "));
    assert!(told.is_empty(), "{told:#?}");
    assert!(sidecar.said("lapin").is_empty());
    assert!(sidecar.stop().await.success());
}
