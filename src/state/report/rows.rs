//! Rows, and ways to find some of them among a million without looking at all.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use holdfast_core::domain::DeviceId;

use super::idle::{STEPS, make_way};
use super::pool::{Pool, Traits, number};
use super::row::{Entry, Row, bits_of};
use super::selection::{Filter, Mark, Order};

/// So many are sorted when they are wanted; more are picked from the order that is kept.
const FEW: usize = 1000;

/// Rows whose users are looked at together.
const PIECE: usize = 64;

/// Rows, each in a place that it keeps.
#[derive(Debug, Default)]
pub(super) struct Rows {
    rows: Vec<Row>,
    /// The bits of each row's users.
    users: Vec<u32>,
    pool: Pool,
    /// How many rows from the first on are in the order of their ids.
    in_order: usize,
    /// Where the others are.
    others: BTreeMap<DeviceId, u32>,
    /// Places in the order of names,
    by_name: Vec<u32>,
    /// but for those of rows that are new or have another text.
    changed: Vec<u32>,
}

impl Rows {
    pub(super) const fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn entry(&self, place: usize) -> Option<Entry<'_>> {
        self.rows.get(place).map(|row| Entry { row, pool: &self.pool })
    }

    pub(super) fn row_mut(&mut self, place: usize) -> Option<&mut Row> {
        self.rows.get_mut(place)
    }

    pub(super) fn place(&self, id: DeviceId) -> Option<usize> {
        let ordered = self.rows.get(..self.in_order).unwrap_or_default();
        let found = ordered.binary_search_by_key(&id, |row| row.id).ok();
        found.or_else(|| self.others.get(&id).map(|place| *place as usize))
    }

    /// Keeps a row, its text and its traits, in place of the device's old one. Says where, and what was there.
    pub(super) fn put(&mut self, mut row: Row, text: &str, traits: Traits) -> (usize, Option<Row>) {
        row.traits = self.pool.add_traits(traits);
        let place = self.place(row.id);
        let old = place.and_then(|place| self.rows.get(place).copied());
        let place = place.unwrap_or(self.rows.len());
        if let Some(old) = old.filter(|old| old.traits != row.traits) {
            self.pool.drop_traits(old.traits);
        }
        match old {
            Some(old) if self.pool.text(old.text) == text => row.text = old.text,
            _ => {
                if let Some(old) = old {
                    self.pool.drop_text(old.text);
                }
                row.text = self.pool.add_text(place, text);
                self.changed.push(number(place));
            }
        }
        let users = bits_of(text.lines().skip(1));
        match (self.rows.get_mut(place), self.users.get_mut(place)) {
            (Some(kept), Some(bits)) => (*kept, *bits) = (row, users),
            _ => {
                let is_last = self.rows.last().is_none_or(|last| last.id < row.id);
                if is_last && self.in_order == self.rows.len() {
                    self.in_order += 1;
                } else {
                    self.others.insert(row.id, number(place));
                }
                self.rows.push(row);
                self.users.push(users);
            }
        }
        (place, old)
    }

    /// Makes room if much of what is kept is of no use any longer.
    pub(super) fn make_room(&mut self) {
        if self.pool.is_wasteful() {
            let old = std::mem::take(&mut self.pool);
            for (place, row) in self.rows.iter_mut().enumerate() {
                let traits = old.traits(row.traits).cloned().unwrap_or_default();
                row.traits = self.pool.add_traits(traits);
                row.text = self.pool.add_text(place, old.text(row.text));
            }
        }
    }

    /// Puts new names in order.
    pub(super) fn settle(&mut self) {
        if self.changed.is_empty() {
            return;
        }
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        changed.dedup();
        let mut by_name = std::mem::take(&mut self.by_name);
        // Places are given in turn: one that is not in the order yet is a new row's.
        if changed.first().is_some_and(|place| (*place as usize) < by_name.len()) {
            by_name.retain(|place| changed.binary_search(place).is_err());
        }
        // Most names differ in their beginnings, which can be compared without looking for each again and again.
        let beginning = |place: u32| {
            let name = self.entry(place as usize).map_or("", Entry::host_name);
            let mut bytes = [0; 16];
            bytes
                .iter_mut()
                .zip(name.bytes())
                .for_each(|(to, byte)| *to = byte.to_ascii_lowercase());
            u128::from_be_bytes(bytes)
        };
        changed.sort_by_cached_key(|place| beginning(*place));
        for alike in changed.chunk_by_mut(|one, other| beginning(*one) == beginning(*other)) {
            alike.sort_unstable_by(|one, other| self.compare(Order::Name, *one, *other));
        }
        let mut merged = Vec::with_capacity(by_name.len() + changed.len());
        let mut rest = by_name.as_slice();
        for place in changed {
            let before = rest.partition_point(|one| self.compare(Order::Name, *one, place).is_lt());
            let (now, later) = rest.split_at_checked(before).unwrap_or((rest, &[]));
            merged.extend_from_slice(now);
            merged.push(place);
            rest = later;
        }
        merged.extend_from_slice(rest);
        self.by_name = merged;
    }

    fn compare(&self, order: Order, one: u32, other: u32) -> Ordering {
        match (self.entry(one as usize), self.entry(other as usize)) {
            (Some(one), Some(other)) => {
                let names = || [one.host_name(), other.host_name()];
                order.compare(one.place(), other.place(), names)
            }
            _ => Ordering::Equal,
        }
    }

    /// Places of the rows that a filter's texts leave, and that are wanted.
    pub(super) fn find(&self, filter: &Filter, is_wanted: impl Fn(Entry<'_>) -> bool) -> Vec<u32> {
        if filter.user.is_empty() && filter.computer.is_empty() {
            let mut found = Vec::new();
            for (first, piece) in
                (0..).step_by(STEPS as usize).zip(self.rows.chunks(STEPS as usize))
            {
                make_way(first);
                let wanted = (first..)
                    .zip(piece)
                    .filter(|(_, row)| is_wanted(Entry { row, pool: &self.pool }));
                found.extend(wanted.map(|(place, _)| place));
            }
            return found;
        }
        let is_wanted = |place: &u32| self.entry(*place as usize).is_some_and(&is_wanted);
        if !filter.user.is_empty() {
            let bits = bits_of([filter.user.as_str()]);
            let may = |users: &u32| users & bits == bits;
            // Without a branch for each row, many are looked at in one instruction.
            let pieces = (0..).step_by(PIECE).zip(self.users.chunks(PIECE));
            let pieces =
                pieces.filter(|(_, piece)| piece.iter().fold(false, |any, users| any | may(users)));
            let may_use = pieces
                .flat_map(|(first, piece)| (first..).zip(piece))
                .filter(|(_, users)| may(users));
            return may_use.map(|(place, _)| place).filter(is_wanted).collect();
        }
        self.pool.places_of(&filter.computer).into_iter().filter(is_wanted).collect()
    }

    /// The devices in these places in their order: at most `limit` after a mark.
    pub(super) fn sorted(
        &self,
        mut found: Vec<u32>,
        order: Order,
        after: Option<&Mark>,
        limit: usize,
    ) -> Vec<DeviceId> {
        let is_after = |place: &u32| {
            let (Some(mark), Some(entry)) = (after, self.entry(*place as usize)) else {
                return true;
            };
            let names = || [entry.host_name(), &mark.host_name];
            order.compare(entry.place(), mark.place(), names).is_gt()
        };
        // Many have the same status, and nearly none the same last contact.
        if order != Order::LastContact && found.len() > FEW {
            let mut is_found = vec![false; self.rows.len()];
            for place in found {
                is_found.iter_mut().skip(place as usize).take(1).for_each(|it| *it = true);
            }
            let in_order = self.by_name.iter().copied();
            found = in_order.filter(|place| is_found.get(*place as usize) == Some(&true)).collect();
            if order == Order::Status {
                found.sort_by_key(|place| self.entry(*place as usize).map(|entry| entry.status));
            }
            let begin = found.partition_point(|place| !is_after(place));
            found = found.into_iter().skip(begin).take(limit).collect();
        } else {
            found.retain(is_after);
            let mut steps = 0_u32;
            let mut compare = |one: &u32, other: &u32| {
                steps = steps.wrapping_add(1);
                make_way(steps);
                self.compare(order, *one, *other)
            };
            if limit < found.len() {
                found.select_nth_unstable_by(limit, &mut compare);
                found.truncate(limit);
            }
            found.sort_unstable_by(compare);
        }
        found
            .into_iter()
            .filter_map(|place| self.entry(place as usize).map(|entry| entry.id))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::{ComplianceStatus, Text, Timestamp};

    fn row(id: u32) -> Row {
        Row {
            first_seen: Timestamp::from_millis(1),
            last_contact: Timestamp::from_millis(u64::from(id % 7)),
            status: ComplianceStatus::ALL[id as usize % 3],
            ..Row::empty(DeviceId::from_bytes(u128::from(id).to_be_bytes()))
        }
    }

    /// What a table finds, beside what looking at each text finds.
    fn check(table: &Rows, texts: &BTreeMap<u32, String>) {
        let pages = |filter: &Filter, order: Order, limit: usize| {
            let (mut all, mut after) = (Vec::new(), None);
            loop {
                let found = table.find(filter, |entry| filter.takes(entry, Timestamp::default()));
                let page = table.sorted(found, order, after.as_ref(), limit);
                let Some(last) = page.last() else { return all };
                after = table.entry(table.place(*last).unwrap()).map(Entry::mark);
                all.extend(page);
            }
        };
        for (computer, user) in
            [("", ""), ("C-1", ""), ("", "eve7"), ("", "corp\\EVE7"), ("eve", "")]
        {
            let filter =
                Filter { computer: computer.into(), user: user.into(), ..Filter::default() };
            let is_wanted = |text: &&String| {
                let (name, users) = text.split_once('\n').unwrap();
                name.to_lowercase().contains(&computer.to_lowercase())
                    && (user.is_empty() || users == "CORP\\eve7")
            };
            let wanted = texts.iter().filter(|(_, text)| is_wanted(text));
            let place = |(id, text): (&u32, &String)| {
                let Row { id, last_contact, status, .. } = row(*id);
                (last_contact, status, text.split('\n').next().unwrap().to_lowercase(), id)
            };
            let mut wanted: Vec<_> = wanted.map(place).collect();
            for order in [Order::Name, Order::LastContact, Order::Status] {
                wanted.sort_by_key(|(last_contact, status, name, id)| {
                    let first = match order {
                        Order::Name => 0,
                        Order::LastContact => u64::MAX - last_contact.as_millis(),
                        Order::Status => *status as u64,
                    };
                    (first, name.clone(), *id)
                });
                let wanted: Vec<_> = wanted.iter().map(|(.., id)| *id).collect();
                assert_eq!(pages(&filter, order, usize::MAX), wanted, "{filter:?} {order:?}");
                assert_eq!(pages(&filter, order, 2 * FEW / 3), wanted, "{filter:?} {order:?}");
            }
        }
    }

    #[test]
    fn rows_are_found_sorted_and_paged_also_when_many_have_come_and_have_changed() {
        let (mut table, mut texts) = (Rows::default(), BTreeMap::new());
        for round in 0..4 {
            for id in (0..3000).map(|id| id * (round % 2 + 1)) {
                let name = 7919 * (id + round) % 3001;
                let host = if id % 2 == 0 { "PC" } else { "pc" };
                let long = if id % 3 == 0 { "-of-the-same-beginning" } else { "" };
                let text = format!("{host}{long}-{name}\nCORP\\eve{}", name % 97);
                table.put(row(id), &text, Traits::default());
                texts.insert(id, text);
            }
            table.settle();
            check(&table, &texts);
        }
    }

    #[test]
    fn a_device_that_says_something_else_each_time_takes_no_more_memory_for_it() {
        let (mut table, mut most) = (Rows::default(), 0);
        table.put(row(1), "pc-1", Traits::default());
        for n in 0..20_000 {
            let model = Text::name("model", format!("{n:0250}")).unwrap();
            let text = format!("pc-2\n{n:04000}");
            table.put(row(2), &text, Traits { model, ..Traits::default() });
            table.make_room();
            table.settle();
            most = most.max(table.pool.bytes());
            assert_eq!(table.entry(1).unwrap().host_name(), "pc-2");
        }
        assert!(most < 40 * 1024 * 1024, "{most}");
        assert_eq!(table.entry(0).unwrap().host_name(), "pc-1");
        assert_eq!(table.pool.places_of("pc-2"), [1]);
    }
}
