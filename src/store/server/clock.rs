//! Measures the clock skew between this host and the MongoDB server.

use mongodb::Database;

use super::Hello;
use crate::{error::Result, model::row::now_millis};

/// Above this skew, rows become due noticeably early or late.
const MAX_SKEW_MS: i64 = 1000;

/// The server's clock minus the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockSkew {
    pub(crate) offset_ms: i64,
    /// The measurement's margin of error: half the round-trip time.
    pub(crate) margin_ms: i64,
}

impl ClockSkew {
    /// Times the second of two `hello` commands, since the first may wait for a connection.
    pub(crate) async fn measure(database: &Database) -> Result<(Hello, Self)> {
        Hello::fetch(database).await?;
        let sent = now_millis();
        let hello = Hello::fetch(database).await?;
        let skew = Self::estimate(sent, hello.local_time().unwrap_or(sent), now_millis());
        Ok((hello, skew))
    }

    fn estimate(sent: i64, server_time: i64, received: i64) -> Self {
        let margin_ms = (received - sent) / 2;
        Self {
            offset_ms: server_time - sent - margin_ms,
            margin_ms,
        }
    }

    pub(crate) fn is_large(self) -> bool {
        self.offset_ms.abs() - self.margin_ms > MAX_SKEW_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_latency_is_not_skew() {
        assert!(!ClockSkew::estimate(0, 2500, 5000).is_large());
        assert!(
            !ClockSkew::estimate(0, 5000, 5000).is_large(),
            "the round-trip time explains the offset"
        );
        assert!(!ClockSkew::estimate(0, 900, 2).is_large());
        assert!(
            ClockSkew::estimate(0, 1500, 2).is_large()
                && ClockSkew::estimate(5000, 2000, 5002).is_large()
        );
        assert_eq!(
            ClockSkew::estimate(1000, 3000, 1100),
            ClockSkew {
                offset_ms: 1950,
                margin_ms: 50
            }
        );
    }
}
