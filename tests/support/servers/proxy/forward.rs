//! Byte forwarding for one proxied connection.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};

use super::{Direction, State};

const CHUNK_SIZE: usize = 16 * 1024;
/// Chunks buffered per direction before the sender sees backpressure.
const MAX_CHUNKS: usize = 256;

/// Forwards one connection until either end closes it or the proxy disconnects.
pub(super) async fn forward_connection(
    mut client: TcpStream,
    (host, port): (Arc<str>, u16),
    generation: usize,
    state: watch::Receiver<State>,
) {
    let mut state_rx = state.clone();

    let server = tokio::select! {
        biased;
        _ = state_rx.wait_for(|state| state.generation != generation) => None,
        server = connect((&host, port), state.clone()) => server.ok(),
    };
    let Some(mut server) = server else {
        return reset(&client);
    };

    let is_clean_close = tokio::select! {
        biased;
        _ = state_rx.wait_for(|state| state.generation != generation) => false,
        result = copy_both(&mut client, &mut server, state) => result.is_ok(),
    };

    if !is_clean_close {
        reset(&client);
        reset(&server);
    }
}

async fn connect(target: (&str, u16), mut state: watch::Receiver<State>) -> io::Result<TcpStream> {
    // While blackholed, the client has an open connection that never reaches the server.
    wait_unblocked(&mut state).await?;
    TcpStream::connect(target).await
}

/// Copies in both directions until both end or one fails.
async fn copy_both(
    client: &mut TcpStream,
    server: &mut TcpStream,
    mut state: watch::Receiver<State>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();

    let is_held = &AtomicBool::new(false);
    let forward =
        |reader, writer, direction| copy(reader, writer, direction, state.clone(), is_held);
    let result = tokio::try_join!(
        forward(from_client, to_server, Direction::ToServer),
        forward(from_server, to_client, Direction::ToClient),
    );
    // A blackhole also delays the close.
    wait_unblocked(&mut state).await?;
    result.map(drop)
}

/// Copies in one direction until EOF. Reads run ahead of writes, so latency does not reduce
/// throughput. `is_held` is set once the connection has had the request of [`State::hold_after`].
async fn copy(
    mut reader: ReadHalf<'_>,
    mut writer: WriteHalf<'_>,
    direction: Direction,
    mut state: watch::Receiver<State>,
    is_held: &AtomicBool,
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel(MAX_CHUNKS);
    let state_rx = state.clone();

    let read = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_SIZE);
            if reader.read_buf(&mut chunk).await? == 0 {
                return Ok(());
            }

            let State {
                delay, hold_after, ..
            } = *state_rx.borrow();
            let has_text = |text| String::from_utf8_lossy(&chunk).contains(text);
            if direction == Direction::ToServer && hold_after.is_some_and(has_text) {
                is_held.store(true, Ordering::Relaxed);
            }

            let deadline = Instant::now() + delay;
            if sender.send((deadline, chunk)).await.is_err() {
                return Ok(());
            }
        }
    };

    let write = async move {
        while let Some((deadline, chunk)) = receiver.recv().await {
            sleep_until(deadline).await;
            if direction == Direction::ToClient && is_held.load(Ordering::Relaxed) {
                wait_until(&mut state, |state| state.hold_after.is_none()).await?;
            }
            write_chunk(&writer, &chunk, direction, &mut state).await?;
        }

        wait_until(&mut state, |state| state.allows(direction)).await?;
        writer.shutdown().await
    };

    tokio::try_join!(read, write).map(drop)
}

/// Writes all of `remaining`, and pauses while a fault blocks `direction`.
async fn write_chunk(
    writer: &WriteHalf<'_>,
    mut remaining: &[u8],
    direction: Direction,
    state: &mut watch::Receiver<State>,
) -> io::Result<()> {
    while !remaining.is_empty() {
        writer.writable().await?;
        wait_until(state, |state| state.allows(direction)).await?;

        let written = {
            // The borrow blocks state updates, so no write can happen after `disconnect` or
            // `blackhole` returns.
            let state = state.borrow();
            if !state.allows(direction) {
                continue;
            }
            writer.try_write(remaining)
        };

        match written {
            Ok(count) => remaining = &remaining[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn wait_unblocked(state: &mut watch::Receiver<State>) -> io::Result<()> {
    wait_until(state, |state| !state.blackholed).await
}

/// Waits until `condition` holds. Fails if the proxy is dropped.
async fn wait_until(
    state: &mut watch::Receiver<State>,
    condition: impl FnMut(&State) -> bool,
) -> io::Result<()> {
    let broken_pipe = |_| io::ErrorKind::BrokenPipe.into();
    state
        .wait_for(condition)
        .await
        .map(drop)
        .map_err(broken_pipe)
}

/// Makes the next close send RST instead of FIN.
pub(super) fn reset(stream: &TcpStream) {
    let _ = stream.set_zero_linger();
}
