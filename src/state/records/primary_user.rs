//! The active days of users, and the rule that changes a device's primary user.
//!
//! Days and delays are measured in verified time, so neither the device's clock nor the servers'
//! wall clock can shorten them. Entries are compared as they are spelled, because the rule that
//! decides which names are one person depends on what other devices report.

use holdfast_core::domain::{AuditCode, DAY_MS, User, limits};

/// The days of the sliding window on which one user was active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ActiveDays {
    /// The day of verified time that the lowest bit represents.
    pub(crate) newest: u64,
    /// Bit n is set if the user was active n days before `newest`.
    pub(crate) bits: u32,
}

impl ActiveDays {
    const WINDOW_MASK: u32 = (1 << limits::ACTIVITY_WINDOW_DAYS) - 1;

    /// Returns the bits of the window that ends with `today`.
    fn window(self, today: u64) -> u32 {
        let age = u32::try_from(today.saturating_sub(self.newest)).unwrap_or(u32::MAX);

        // Each day that has passed since `newest` moves the bits up by one. The mask drops the days
        // that have left the window.
        self.bits.checked_shl(age).unwrap_or(0) & Self::WINDOW_MASK
    }

    /// Returns the number of active days in the window that ends with `today`.
    pub(crate) fn count(self, today: u64) -> u32 {
        self.window(today).count_ones()
    }

    /// Marks up to `days` more of the days from `since` to `today` as active, the latest first, and
    /// returns how many it has marked.
    pub(super) fn add(&mut self, days: u32, since: u64, today: u64) -> u32 {
        let old_bits = self.window(today);

        // Bit n stands for the day n days before today. Take the lowest unset bits that are not
        // before `since`. The bits are distinct, so their sum is their union.
        let new_bits: u32 = (0..limits::ACTIVITY_WINDOW_DAYS)
            .filter(|age| u64::from(*age) <= today.saturating_sub(since))
            .map(|age| 1_u32 << age)
            .filter(|bit| old_bits & bit == 0)
            .take(days as usize)
            .sum();

        if new_bits != 0 {
            *self = Self { newest: today, bits: old_bits | new_bits };
        }
        new_bits.count_ones()
    }
}

/// A step in a change of the primary user, and the user whom it concerns.
pub(crate) type PrimaryUserEvent = (AuditCode, User);

/// Returns the delay of a change of the primary user, in milliseconds. `has_others` is true if the
/// device knows another user.
pub(super) fn delay_ms(has_others: bool) -> u64 {
    let days = if has_others {
        limits::NEXT_PRIMARY_USER_DELAY_DAYS
    } else {
        limits::FIRST_PRIMARY_USER_DELAY_DAYS
    };
    u64::from(days) * DAY_MS
}

/// Returns true if a user with `days` active days qualifies as the primary user, when the most
/// active other user has `other_days`.
pub(super) const fn qualifies(days: u32, other_days: u32, has_others: bool) -> bool {
    let minimum = if has_others {
        limits::MIN_NEXT_PRIMARY_USER_DAYS
    } else {
        limits::MIN_FIRST_PRIMARY_USER_DAYS
    };
    days >= minimum && days >= other_days * limits::MIN_PRIMARY_USER_LEAD
}
