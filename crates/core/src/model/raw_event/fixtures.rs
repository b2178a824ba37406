//! Lets tests build, copy and compare events. Each of these encodes or decodes the whole event.

use super::RawEvent;
use crate::model::event::{Change, EventData};

impl From<EventData> for RawEvent {
    fn from(event: EventData) -> Self {
        Self::encode(&event).expect("the event of a test can be encoded")
    }
}

impl From<Change> for RawEvent {
    fn from(change: Change) -> Self {
        EventData::from(change).into()
    }
}

impl Clone for RawEvent {
    fn clone(&self) -> Self {
        self.decode().into()
    }
}

impl PartialEq for RawEvent {
    fn eq(&self, other: &Self) -> bool {
        self.decode() == other.decode()
    }
}
