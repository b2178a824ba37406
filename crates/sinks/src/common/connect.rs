//! Connecting to a broker.

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

/// Why a connection could not be opened, and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{cause}; {remedy}")]
pub(crate) struct ConnectFailure {
    pub(crate) cause: String,
    pub(crate) remedy: &'static str,
}

impl ConnectFailure {
    pub(crate) fn new(cause: impl ToString, remedy: &'static str) -> Self {
        let cause = cause.to_string();
        Self { cause, remedy }
    }
}

/// Returns the first successful connection. Each attempt starts when the previous one fails or uses
/// up its share of `timeout`. Earlier attempts keep running.
pub(crate) async fn connect_any<T, F>(
    addresses: Vec<SocketAddr>,
    timeout: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let stagger = timeout / addresses.len().max(1) as u32;
    let deadline = Instant::now() + timeout;
    let mut last_error = io::Error::other("the host name resolved to no addresses");
    let mut addresses = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();

    loop {
        attempts.extend(addresses.next().map(&connect));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(stagger), if addresses.len() > 0 => {}
            () = sleep_until(deadline) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `true` if a connection succeeds within `millis`. Each port is its latency in ms.
    async fn connects(ports: &[u16], millis: u64) -> bool {
        let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
        let connect = |address: SocketAddr| async move {
            sleep(Duration::from_millis(address.port().into())).await;
            Ok::<_, io::Error>(())
        };

        let timeout = Duration::from_millis(millis);
        let result = connect_any(ports.iter().map(address).collect(), timeout, connect);
        let result = tokio::time::timeout(timeout, result).await;
        result.is_ok_and(|result| result.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_falls_back_to_next() {
        assert!(connects(&[60_000, 1], 10_000).await);
        assert!(connects(&[60_000, 1], 500).await, "with a short timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_address_gets_the_full_timeout() {
        assert!(connects(&[800, 60_000], 1000).await);
    }
}
