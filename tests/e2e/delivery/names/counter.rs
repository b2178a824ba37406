//! Counts what a sidecar asks of its database.

use std::{
    io,
    process::Command,
    sync::{Arc, Mutex},
};

use test_support::{Fixture, sql::Engine};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// The start of every row id.
pub const ID_PREFIX: &str = "counted-";

/// Occurs once in each statement of a MongoDB `update` command for many rows.
const UPDATE_MARKER: &str = "\x08multi\0";

#[derive(Clone, Copy, Debug, Default)]
pub struct Statements {
    pub total: usize,
    /// Those that name rows. No timer causes them.
    pub with_ids: usize,
    /// Those that update rows, or lock them for that.
    pub updates: usize,
}

impl Statements {
    fn of(request: &[u8]) -> Self {
        let text = String::from_utf8_lossy(request);
        let total = text
            .matches(UPDATE_MARKER)
            .count()
            .max(usize::from(!request.is_empty()));
        let with_ids = if text.contains(ID_PREFIX) { total } else { 0 };
        let is_update = text.contains(UPDATE_MARKER) || text.contains("UPDATE");
        let updates = if is_update { total } else { 0 };
        Self {
            total,
            with_ids,
            updates,
        }
    }

    /// Replaces the count of a request that has grown.
    fn replace(&mut self, old: Self, new: Self) {
        self.total += new.total - old.total;
        self.with_ids += new.with_ids - old.with_ids;
        self.updates += new.updates - old.updates;
    }
}

pub enum Counter {
    Proxy(Arc<Mutex<Statements>>),
    /// The path of a SQLite database. Only its write transactions are visible from outside.
    File(String),
}

impl Counter {
    /// Makes the sidecars of `fixture` use the returned counter.
    pub async fn intercept(fixture: &mut Fixture) -> Self {
        let url = &mut fixture.url;
        if let Some(path) = url.strip_prefix("sqlite:") {
            return Self::File(path.to_owned());
        }
        let server = url
            .split(['/', '@'])
            .find(|it| it.starts_with("127.0.0.1:"));
        let server = server.unwrap().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        *url = url.replace(&server, &listener.local_addr().unwrap().to_string());
        match Engine::current() {
            None => *url = format!("{}?directConnection=true", url.split('?').next().unwrap()),
            Some(Engine::MySql | Engine::MariaDb) => *url += "?ssl-mode=disabled",
            Some(Engine::Postgres | Engine::Sqlite) => {}
        }
        let counts = Arc::<Mutex<Statements>>::default();
        let shared = counts.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, server.clone(), shared.clone()));
            }
        });
        Self::Proxy(counts)
    }

    /// The sidecar must still be running.
    pub fn read(&self) -> Statements {
        let path = match self {
            Self::Proxy(counts) => return *counts.lock().unwrap(),
            Self::File(path) => format!("{path}-shm"),
        };
        // This is `iChange` in <https://www.sqlite.org/walformat.html#the_wal_index_header>.
        // Another process reads it, because closing the file would release our locks on it.
        let output = Command::new("od")
            .args(["-An", "-tu4", "-j8", "-N4", &path])
            .output();
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        let total = output.trim().parse().unwrap();
        Statements {
            total,
            with_ids: total,
            updates: total,
        }
    }
}

/// Forwards one connection. A request is what the client sends before the server responds.
async fn forward(
    mut client: TcpStream,
    server: String,
    counts: Arc<Mutex<Statements>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut request, mut response) = (Vec::new(), vec![0; 64 << 10]);
    loop {
        let (start, counted) = (request.len(), Statements::of(&request));
        tokio::select! {
            size = client.read_buf(&mut request) => {
                if size? == 0 {
                    return Ok(());
                }
                // Count it now, because its effect may be visible before the response arrives.
                counts.lock().unwrap().replace(counted, Statements::of(&request));
                server.write_all(&request[start..]).await?;
            }
            size = server.read(&mut response) => {
                let size @ 1.. = size? else { return Ok(()) };
                request.clear();
                client.write_all(&response[..size]).await?;
            }
        }
    }
}
