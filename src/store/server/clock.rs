//! By how much the clocks of two machines differ.

use mongodb::Database;

use super::Hello;
use crate::{error::Result, model::row::now_millis};

/// By how much clocks may differ before rows are read too early or too late for anyone to notice.
const MAX_SKEW_MS: i64 = 1000;

/// The server's clock less ours, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockSkew {
    pub(crate) offset_ms: i64,
    /// Half of the round trip: what it may be wrong by.
    pub(crate) margin_ms: i64,
}

impl ClockSkew {
    /// Asks twice: the first answer may have waited for a connection. The second is returned too, for all else that it says.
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

    /// Whether it is large, whatever the network did to the measurement.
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
            "the answer may have come at once"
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
