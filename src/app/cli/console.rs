//! The `console` command: serves the web console without a relay.

use std::net::Ipv4Addr;

use toa_outbox_core::util::task::spawn;
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliResult, print_stderr},
    log,
    options::Options,
    run::{SignInLink, bind, describe_console},
    signals::{SighupListener, Signals},
};
use crate::app::{console::Site, server};

/// One above the sidecar's usual port, so that both can run on the same host.
const DEFAULT_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 9465);

pub(super) async fn run(options: &Options) -> CliResult {
    let mut signals = Signals::new();
    spawn(SighupListener::new().reload(Vec::new()));

    let mut config = options.load_config()?;
    let link = SignInLink::generate(&mut config);
    log::init(&config.process);
    let database = config.connect().await?;

    let address = config
        .process
        .listen
        .unwrap_or_else(|| DEFAULT_ADDRESS.into());
    let listener = bind(&config, address).await?;
    let address = listener.local_addr()?;
    print_stderr(&describe_console(&config, address));
    if let Some(link) = link {
        link.print(address);
    }

    let router = Site::new(&database, config.into(), address.port())?.router();
    tokio::select! {
        () = server::serve(listener, router, CancellationToken::new()) => Ok(()),
        () = signals.next() => Ok(()),
    }
}
