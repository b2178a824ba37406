//! What the failure of a database request means, whichever the database.

/// The kind of an [`Error::Store`](super::Error::Store). A store decides it when it creates the
/// error, so that no caller has to know a driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The database is unreachable or overloaded.
    Outage,
    /// A conflict or a failover has aborted a transaction, which the caller can repeat.
    TransactionAborted,
    /// The user lacks a privilege.
    Unauthorized,
    /// The server does not support the request.
    Unsupported,
    MissingTable,
    /// A validator, a constraint or a trigger refuses the row.
    InvalidRow,
    RowTooLarge,
    /// The same request would fail again, for another reason than those above.
    Permanent,
    /// Nothing is known, so a retry may succeed.
    Other,
}

impl StoreErrorKind {
    pub fn is_permanent(self) -> bool {
        !matches!(self, Self::Outage | Self::TransactionAborted | Self::Other)
    }
}
