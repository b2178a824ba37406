//! A number of messages, and the memory that they use.

use std::ops::{Add, Div, Sub};

use toa_outbox_core::routing::message::Message;

use crate::pipeline::limit::Usage;

#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) messages: usize,
    pub(super) bytes: u64,
}

impl Load {
    pub(crate) fn of<'a>(messages: impl IntoIterator<Item = &'a Message>) -> Self {
        messages
            .into_iter()
            .map(|message| Self {
                messages: 1,
                bytes: message.size() as u64,
            })
            .fold(Self::default(), Add::add)
    }

    pub(crate) fn exceeds(self, limit: Self) -> bool {
        self.messages > limit.messages || self.bytes > limit.bytes
    }
}

/// Counts one message for each row.
impl From<Usage> for Load {
    fn from(usage: Usage) -> Self {
        Self {
            messages: usage.rows,
            bytes: usage.bytes as u64,
        }
    }
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// Saturates at zero.
impl Sub for Load {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

impl Div<usize> for Load {
    type Output = Self;

    fn div(self, parts: usize) -> Self {
        Self {
            messages: self.messages / parts,
            bytes: self.bytes / parts as u64,
        }
    }
}
