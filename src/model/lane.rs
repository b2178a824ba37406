//! Lanes partition rows between instances. They do not imply any ordering.

use std::{fmt, str::FromStr};

use crate::error::{Error, Result};

/// The number of lanes, and so the maximum number of instances that can share a route.
///
/// It is fixed because rows store their lane: lowering it would strand existing rows.
pub const LANES: u8 = 128;

/// An instance's share of the lanes: those where `lane % count == index`.
///
/// Parsed from and displayed as `index/count`.
///
/// ```
/// # use toa_outbox::Slot;
/// let slot: Slot = "1/3".parse().unwrap();
/// assert!(slot.owns(4));
/// assert!(!slot.owns(5));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Slot {
    index: u8,
    count: u8,
}

impl Slot {
    /// The slot that owns every lane.
    pub const ALL: Self = Self { index: 0, count: 1 };

    /// Creates slot `index` of `count`. Returns `None` unless `index < count <= 128`.
    pub fn new(index: u8, count: u8) -> Option<Self> {
        (index < count && count <= LANES).then_some(Self { index, count })
    }

    /// Returns `true` if this slot owns `lane`.
    pub fn owns(self, lane: u8) -> bool {
        lane < LANES && lane % self.count == self.index
    }

    pub(crate) fn count(self) -> u8 {
        self.count
    }

    /// Returns this slot's lanes in ascending order. There is always at least one.
    pub fn lanes(self) -> impl Iterator<Item = u8> {
        (self.index..LANES).step_by(self.count.into())
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index, self.count)
    }
}

/// Describes the slot syntax in error messages.
pub(crate) const EXPECTED: &str = "i/n with i < n and n from 1 to 128, such as 0/2";

impl FromStr for Slot {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parts = text.split_once('/');
        let slot =
            parts.and_then(|(index, count)| Self::new(index.parse().ok()?, count.parse().ok()?));
        slot.ok_or_else(|| Error::parse("slot", text, EXPECTED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_lane_has_exactly_one_owner(count in 1..=LANES, lane in 0..LANES) {
            let owners = (0..count).filter(|&index| Slot::new(index, count).unwrap().owns(lane));
            prop_assert_eq!(owners.count(), 1);
        }

        #[test]
        fn shares_differ_by_at_most_one_lane(count in 1..=LANES) {
            let sizes = (0..count).map(|index| Slot::new(index, count).unwrap().lanes().count());
            let (min, max) = (sizes.clone().min().unwrap(), sizes.max().unwrap());
            prop_assert!(min >= 1 && max - min <= 1);
        }

        #[test]
        fn lanes_agrees_with_owns(count in 1..=LANES, index in 0..LANES) {
            prop_assume!(index < count);
            let slot = Slot::new(index, count).unwrap();
            let owned: Vec<u8> = (0..LANES).filter(|&lane| slot.owns(lane)).collect();
            prop_assert_eq!(slot.lanes().collect::<Vec<_>>(), owned);
        }

        #[test]
        fn display_round_trips(count in 1..=LANES, index in 0..LANES) {
            prop_assume!(index < count);
            let slot = Slot::new(index, count).unwrap();
            prop_assert_eq!(slot.to_string().parse::<Slot>().unwrap(), slot);
        }
    }

    #[test]
    fn rejects_invalid_slots() {
        for text in [
            "", "1", "1/1", "2/1", "0/0", "0/129", "-1/2", "a/b", "0/1/2",
        ] {
            assert!(text.parse::<Slot>().is_err(), "{text}");
        }
    }
}
