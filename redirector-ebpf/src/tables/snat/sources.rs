//! The addresses that the cluster's members use for source NAT.

use super::binding::{ADDRESSES, Binding};
use crate::packet::Address;
use crate::tables::no_padding;
use crate::verifier::barrier_var;

/// Greatest number of members with a source address.
pub const SOURCES: usize = 4;

/// Returns the first element that matches. Without a loop, which would cost the verifier more.
#[inline(always)]
pub(super) fn find<T>(elements: &[T; SOURCES], matches: impl Fn(&T) -> bool) -> Option<&T> {
    match elements {
        [found, _, _, _] | [_, found, _, _] | [_, _, found, _] | [_, _, _, found] if matches(found) => Some(found),
        _ => None,
    }
}

/// Returns the index of a member's source address among those of both families. `number` counts within its family.
#[inline(always)]
pub fn address_index(number: u8, v6: bool) -> usize {
    barrier_var(number.into(), u64::from(number) * 2 + u64::from(v6)) as usize % (2 * ADDRESSES)
}

/// The source addresses of a member.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnatSource {
    /// For IPv4, then for IPv6. Unused ones are zero.
    addresses: [[Address; ADDRESSES]; 2],
    /// The number of addresses in each family.
    counts: [u8; 2],
    /// The member's id; 0: this position is unused.
    pub member: u8,
    pad: u8,
}

impl SnatSource {
    /// Returns the index of a family in the arrays.
    #[inline(always)]
    fn family(&self, v6: bool) -> usize {
        // The compiler turns the flag into an offset, and the verifier does not know that it is at most 1.
        barrier_var(self.member.into(), v6.into()) as usize & 1
    }

    /// Returns the number of its addresses in a family.
    #[inline(always)]
    pub fn count(&self, v6: bool) -> u8 {
        self.counts[self.family(v6)]
    }
}

/// The source addresses of all members. A member's index is its *position*.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnatSources(pub [SnatSource; SOURCES]);

impl SnatSources {
    /// Appends a source address of a member. Ignores what exceeds [`SOURCES`] or [`ADDRESSES`], which a valid
    /// configuration does not.
    pub fn add(&mut self, member: u8, address: Address, v6: bool) {
        // A member keeps its position when another one leaves, unless both prefer the same.
        let mut positions = (0..SOURCES).map(|step| (usize::from(member.wrapping_sub(1)) + step) % SOURCES);
        let Some(position) = positions.find(|position| [member, 0].contains(&self.0[*position].member)) else {
            return;
        };
        let source = &mut self.0[position];
        source.member = member;
        let count = &mut source.counts[usize::from(v6)];
        if let Some(unused) = source.addresses[usize::from(v6)].get_mut(usize::from(*count)) {
            *unused = address;
            *count += 1;
        }
    }

    /// Whether no member has a source address.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|source| source.member == 0)
    }

    /// Returns the position of a member.
    pub fn position_of(&self, member: u8) -> Option<usize> {
        self.0.iter().position(|source| member != 0 && source.member == member)
    }

    /// Returns the entry of a member.
    #[inline(always)]
    pub fn of(&self, member: u8) -> Option<&SnatSource> {
        find(&self.0, |source| source.member == member).filter(|_| member != 0)
    }

    /// Returns the first member for which `is_wanted` holds.
    #[inline(always)]
    pub fn find_member(&self, is_wanted: impl Fn(u8) -> bool) -> Option<u8> {
        Some(find(&self.0, |source| source.member != 0 && is_wanted(source.member))?.member)
    }

    /// Returns a member's source addresses in one family.
    pub fn addresses_of(&self, member: u8, v6: bool) -> &[Address] {
        let Some(source) = self.of(member) else { return &[] };
        source.addresses[usize::from(v6)].get(..source.count(v6).into()).unwrap_or_default()
    }

    /// Returns a member's source addresses for IPv4, then for IPv6. Unused ones are zero.
    pub fn all_of(&self, member: u8) -> [[Address; ADDRESSES]; 2] {
        self.of(member).map(|source| source.addresses).unwrap_or_default()
    }

    /// Returns the source address of a binding. `None` if its member no longer has it.
    #[inline(always)]
    pub fn address_of(&self, binding: Binding, v6: bool) -> Option<&Address> {
        let source = self.of(binding.member())?;
        let number = barrier_var(binding.0.into(), binding.address().into()) as usize % ADDRESSES;
        let address = &source.addresses[source.family(v6)][number];
        (address.words[0] != 0).then_some(address)
    }

    /// Returns the member with this source address.
    #[inline(always)]
    pub fn member_of(&self, address: &Address, v6: bool) -> Option<u8> {
        let has_address = |source: &SnatSource| {
            let [a, b, c, d] = &source.addresses[source.family(v6)];
            a.same(address) || b.same(address) || c.same(address) || d.same(address)
        };
        Some(find(&self.0, has_address)?.member)
    }
}

no_padding! { SnatSource = 2 * 16 * ADDRESSES + 4 }
