//! `console`: the pages for operators, without a sidecar.

use std::net::Ipv4Addr;

use super::{
    failure::{Outcome, say},
    log,
    options::Options,
    run::{Signals, listen},
};
use crate::app::console::Console;

/// Where it is where nothing else is said: beside a sidecar, which has the port before.
const ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 9465);

pub(super) async fn run(options: &Options) -> Outcome {
    let mut signals = Signals::new();
    let configuration = options.configuration()?;
    log::show(&configuration.program);
    let database = configuration.database().await?;
    let asked = configuration.program.listen;
    let address = asked.unwrap_or_else(|| ADDRESS.into());
    let listener = listen(&configuration, address).await?;
    let bound = listener.local_addr()?;
    say(&format!("the console is at http://{bound}/"));
    let pages = Console::new(&database, configuration.into(), address).router();
    tokio::select! {
        served = axum::serve(listener, pages).into_future() => Ok(served?),
        () = signals.next() => Ok(()),
    }
}
