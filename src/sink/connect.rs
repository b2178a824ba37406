//! Connecting to a host that has several addresses.

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

/// Tries the addresses, and returns the first connection. The next address is tried when the one before has failed, or has not answered within its
/// share of the time. A distant one may still answer after that.
pub(super) async fn connect_any<T, F>(
    addresses: Vec<SocketAddr>,
    time: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let (share, end) = (time / addresses.len().max(1) as u32, Instant::now() + time);
    let mut failure = io::Error::other("the host has no address");
    let (mut addresses, mut connecting) = (addresses.into_iter(), FuturesUnordered::new());
    loop {
        connecting.extend(addresses.next().map(&connect));
        tokio::select! {
            connected = connecting.next() => match connected {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(share), if addresses.len() > 0 => {}
            () = sleep_until(end) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether one of these addresses is reached within `millis`. Each answers after as many milliseconds as the number of its port.
    async fn is_reached(ports: &[u16], millis: u64) -> bool {
        let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
        let connect = |address: SocketAddr| async move {
            sleep(Duration::from_millis(address.port().into())).await;
            Ok::<_, io::Error>(())
        };
        let time = Duration::from_millis(millis);
        let connected = connect_any(ports.iter().map(address).collect(), time, connect);
        let connected = tokio::time::timeout(time, connected).await;
        connected.is_ok_and(|connected| connected.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_does_not_answer_hides_no_other() {
        assert!(is_reached(&[60_000, 1], 10_000).await);
        assert!(is_reached(&[60_000, 1], 500).await, "in a short time");
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_address_has_the_time_that_there_is() {
        assert!(is_reached(&[800, 60_000], 1000).await);
    }
}
