//! Lanes partition rows between instances. They do not imply any ordering.

use std::fmt;

/// The number of lanes, and so the maximum number of instances that can share a route.
///
/// It is fixed because rows store their lane: lowering it would strand existing rows.
pub const LANES: u8 = 128;

/// An instance's share of the lanes: those where `lane % count == index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Slot {
    index: u8,
    count: u8,
}

impl Slot {
    /// Creates slot `index` of `count`. Returns `None` unless `index < count <= 128`.
    pub fn new(index: u8, count: u8) -> Option<Self> {
        (index < count && count <= LANES).then_some(Self { index, count })
    }

    /// Returns `true` if this slot owns `lane`.
    pub fn owns(self, lane: u8) -> bool {
        lane < LANES && lane % self.count == self.index
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index, self.count)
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
                let slots = (0..count).map(|index| Slot::new(index, count).unwrap());
                let sizes = slots.map(|slot| (0..LANES).filter(|&lane| slot.owns(lane)).count());
                let min = sizes.clone().min().unwrap();
    let max = sizes.max().unwrap();
                prop_assert!(min >= 1 && max - min <= 1);
            }
        }

    #[test]
    fn rejects_invalid_slots() {
        for (index, count) in [(1, 1), (2, 1), (0, 0), (0, 129)] {
            assert_eq!(Slot::new(index, count), None);
        }
    }
}
