//! The Rust writer. It runs in a copy of the test binary, so that it can have its own clock.

use std::{env, io, thread, time::Duration};

use bson::doc;
use mongodb::Client;
use toa_outbox::{Component, Error, Event, Outbox, Settings, Transaction};
use tokio::{runtime::Runtime, time::sleep};

#[test]
#[ignore = "the entry point of a child process"]
fn child_process() {
    let (uri, namespace) = (env::var("MONGODB").unwrap(), env::var("NAMESPACE").unwrap());
    let runtime = &Runtime::new().unwrap();
    // The driver spawns tasks when its client is dropped.
    let _context = runtime.enter();
    let outbox = &runtime.block_on(async {
        let client = Client::with_uri_str(&uri).await.unwrap();
        let database = client.database(&namespace);
        let component = Component::new(&namespace, "pots").ordered(true);
        Outbox::writer(&database, component, Settings::default())
            .await
            .unwrap()
    });
    println!("reply ready");
    thread::scope(|scope| {
        for line in io::stdin().lines() {
            let line = line.unwrap();
            scope.spawn(move || runtime.block_on(run_job(outbox, &line)));
        }
    });
    runtime.block_on(outbox.shutdown());
}

async fn run_job(outbox: &Outbox, line: &str) {
    let fields: Vec<&str> = line.split(' ').collect();
    let [job, key, events, pause, hold, end] = fields[..] else {
        panic!("invalid job {line:?}");
    };
    let [pause, hold] = [pause, hold].map(|ms| Duration::from_millis(ms.parse().unwrap()));
    sleep(pause).await;
    let body = async move |tx: &mut Transaction| -> Result<(), Error> {
        for name in events.split(',') {
            let event = Event::named(name, doc! { "job": job }).key(key);
            tx.emit(event).await?;
        }
        sleep(hold).await;
        if end == "rollback" {
            return Err(Error::abort("rollback"));
        }
        Ok(())
    };
    let outcome = match outbox.transaction(body).await {
        Ok(()) => "committed",
        Err(_) if end == "rollback" => "rolled-back",
        Err(error) => {
            eprintln!("job {job} failed: {error}");
            "unknown"
        }
    };
    println!("reply {job} {outcome}");
}
