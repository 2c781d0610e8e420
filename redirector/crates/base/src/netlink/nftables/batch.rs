//! Encodes rules as a transaction of nftables. The numbers are those of `linux/netfilter/nf_tables.h`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use netlink_packet_core::{NLA_F_NESTED, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP};
use redirector_types::net::nftables::{Action, Family, Match, Rule};

use super::{Chains, Table};
use crate::netlink::loopback::LOOPBACK;
use crate::netlink::wire::Request;

/// The kernel numbers anonymous sets itself.
const ANONYMOUS_SET: &str = "__set%d";
/// `struct nfgenmsg` for a table of the family `inet`.
pub(super) const HEADER: [u8; 4] = [libc::NFPROTO_INET as u8, 0, 0, 0];
/// An attribute holds at most 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 1024;

/// The first attribute of every message names the table.
const NFTA_TABLE: u16 = 1;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_META_KEY: u16 = 2;
const NFT_META_IIFKIND: i32 = 26;

#[derive(Default)]
struct Attributes(Vec<u8>);

impl Attributes {
    fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    fn number(self, kind: u16, value: i32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    fn data(self, kind: u16, value: &[u8]) -> Self {
        self.nested(kind, &Self::default().bytes(NFTA_DATA_VALUE, value))
    }

    fn list(self, kind: u16, items: &[Self]) -> Self {
        self.nested(kind, &items.iter().fold(Self::default(), |list, item| list.nested(NFTA_LIST_ELEM, item)))
    }
}

fn request(table: Table, command: i32, flags: u16, attributes: &Attributes) -> Request {
    let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | command) as u16;
    let name = match table {
        Table::HostFilter => "redirector",
        Table::LocalClients => "redirector_clients",
    };
    let table = Attributes::default().text(NFTA_TABLE, name);
    Request::raw("use nftables", kind, flags, [&HEADER[..], &table.0, &attributes.0].concat())
}

pub(super) fn list_rules(table: Table) -> Request {
    request(table, libc::NFT_MSG_GETRULE, NLM_F_DUMP, &Attributes::default())
}

/// The requests of one transaction.
pub(super) struct Batch {
    table: Table,
    requests: Vec<Request>,
    chains: u32,
    sets: i32,
}

impl Batch {
    pub(super) fn replacing_table(table: Table, chains: &Chains) -> Vec<Request> {
        let mut batch = Self { table, requests: Vec::new(), chains: 0, sets: 0 };
        // Create the table before deleting it, since deleting a missing table would fail the transaction.
        batch.create(libc::NFT_MSG_NEWTABLE, &Attributes::default());
        batch.requests.push(request(table, libc::NFT_MSG_DELTABLE, 0, &Attributes::default()));
        if *chains == Chains::default() {
            return batch.requests;
        }

        let priority = match table {
            Table::HostFilter => libc::NF_IP_PRI_RAW,
            Table::LocalClients => libc::NF_IP_PRI_RAW - 1,
        };
        batch.create(libc::NFT_MSG_NEWTABLE, &Attributes::default());
        batch.add_chain("prerouting", base_chain("filter", libc::NF_INET_PRE_ROUTING, priority), &chains.prerouting);
        if !chains.source_nat.is_empty() {
            let chain = base_chain("nat", libc::NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC - 1);
            batch.add_chain("postrouting", chain, &chains.source_nat);
        }
        batch.requests
    }

    fn create(&mut self, command: i32, attributes: &Attributes) {
        self.requests.push(request(self.table, command, NLM_F_CREATE | NLM_F_APPEND, attributes));
    }

    fn add_chain(&mut self, name: &str, attributes: Attributes, rules: &[Rule]) {
        const NFTA_CHAIN_NAME: u16 = 3;
        const NFTA_RULE_CHAIN: u16 = 2;
        const NFTA_RULE_EXPRESSIONS: u16 = 4;

        self.create(libc::NFT_MSG_NEWCHAIN, &attributes.text(NFTA_CHAIN_NAME, name));
        for rule in rules {
            let family = match rule.family {
                Family::V4 => libc::NFPROTO_IPV4,
                Family::V6 => libc::NFPROTO_IPV6,
            };
            let mut expressions = equals(meta(libc::NFT_META_NFPROTO), &[family as u8]);
            for condition in &rule.matches {
                expressions.extend(self.condition(rule.family, condition));
            }
            expressions.extend(self.action(&rule.action));
            let rule = Attributes::default().text(NFTA_RULE_CHAIN, name).list(NFTA_RULE_EXPRESSIONS, &expressions);
            self.create(libc::NFT_MSG_NEWRULE, &rule);
        }
    }

    fn condition(&mut self, family: Family, condition: &Match) -> Vec<Attributes> {
        match (condition, family) {
            (Match::Loopback, _) => equals(meta(libc::NFT_META_IIF), &LOOPBACK.to_ne_bytes()),
            (Match::Interface(index), _) => equals(meta(libc::NFT_META_IIF), &index.to_ne_bytes()),
            (Match::InterfaceKind(kind), _) => {
                let mut padded = kind.as_bytes().to_vec();
                padded.resize(libc::IFNAMSIZ, 0);
                equals(meta(NFT_META_IIFKIND), &padded)
            }
            (Match::OutInterface(index), _) => equals(meta(libc::NFT_META_OIF), &index.to_ne_bytes()),
            (Match::Mark(mark), _) => equals(meta(libc::NFT_META_MARK), &mark.to_ne_bytes()),
            (Match::OtherMark(mark), _) => {
                vec![meta(libc::NFT_META_MARK), compare(libc::NFT_CMP_NEQ, &mark.to_ne_bytes())]
            }
            (Match::Source(prefixes), Family::V4) => self.in_prefixes(ip_field(12, 4), family, prefixes),
            (Match::Source(prefixes), Family::V6) => self.in_prefixes(ip_field(8, 16), family, prefixes),
            (Match::Destination(prefixes), Family::V4) => self.in_prefixes(ip_field(16, 4), family, prefixes),
            (Match::Destination(prefixes), Family::V6) => self.in_prefixes(ip_field(24, 16), family, prefixes),
            (Match::TtlUpTo(ttl), Family::V4) => vec![ip_field(8, 1), compare(libc::NFT_CMP_LTE, &[*ttl])],
            (Match::TtlUpTo(ttl), Family::V6) => vec![ip_field(7, 1), compare(libc::NFT_CMP_LTE, &[*ttl])],
            (Match::LaterFragment, Family::V4) => has_any_bit(ip_field(6, 2), 0x1fff),
            (Match::LaterFragment, Family::V6) => has_any_bit(fragment_header(2, 2), 0xfff8),
            (Match::Protocol(number), _) => equals(meta(libc::NFT_META_L4PROTO), &[*number]),
            (Match::Port(ports), _) => {
                between(l4_field(2, 2), &ports.start().to_be_bytes(), &ports.end().to_be_bytes())
            }
            (Match::IcmpType(types), _) => between(l4_field(0, 1), &[*types.start()], &[*types.end()]),
            (Match::TcpFlags(flags), _) => equals(l4_field(13, 1), &[*flags]),
            (Match::UdpLength(length), _) => equals(l4_field(4, 2), &length.to_be_bytes()),
        }
    }

    fn in_prefixes(&mut self, load: Attributes, family: Family, prefixes: &[(IpAddr, u8)]) -> Vec<Attributes> {
        const NFTA_LOOKUP_SET: u16 = 1;
        const NFTA_LOOKUP_SREG: u16 = 2;
        const NFTA_LOOKUP_SET_ID: u16 = 4;

        let ranges = disjoint_ranges(family, prefixes);
        if let [only] = &ranges[..] {
            return between(load, &octets(family, *only.start()), &octets(family, *only.end()));
        }
        let lookup = Attributes::default()
            .text(NFTA_LOOKUP_SET, ANONYMOUS_SET)
            .number(NFTA_LOOKUP_SREG, libc::NFT_REG_1)
            .number(NFTA_LOOKUP_SET_ID, self.add_set(family, &ranges));
        vec![load, expression("lookup", &lookup)]
    }

    /// Adds a set of addresses, and returns its id.
    fn add_set(&mut self, family: Family, ranges: &[RangeInclusive<u128>]) -> i32 {
        const NFTA_SET_NAME: u16 = 2;
        const NFTA_SET_FLAGS: u16 = 3;
        const NFTA_SET_KEY_TYPE: u16 = 4;
        const NFTA_SET_KEY_LEN: u16 = 5;
        const NFTA_SET_ID: u16 = 10;
        const NFTA_SET_ELEM_FLAGS: u16 = 3;
        const NFTA_SET_ELEM_LIST_SET: u16 = 2;
        const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
        const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;
        /// The types by which `nft list` prints the keys.
        const TYPE_IPADDR: i32 = 7;
        const TYPE_IP6ADDR: i32 = 8;

        self.sets += 1;
        let set = Attributes::default()
            .text(NFTA_SET_NAME, ANONYMOUS_SET)
            .number(NFTA_SET_FLAGS, libc::NFT_SET_ANONYMOUS | libc::NFT_SET_CONSTANT | libc::NFT_SET_INTERVAL)
            .number(NFTA_SET_KEY_TYPE, if family == Family::V4 { TYPE_IPADDR } else { TYPE_IP6ADDR })
            .number(NFTA_SET_KEY_LEN, octets(family, 0).len() as i32)
            .number(NFTA_SET_ID, self.sets);
        self.create(libc::NFT_MSG_NEWSET, &set);

        // An interval is two elements: its first address, and the address after its last.
        let mut elements = Vec::new();
        for range in ranges {
            elements.push(set_element(family, *range.start()));
            if let Some(next) = range.end().checked_add(1) {
                elements.push(set_element(family, next).number(NFTA_SET_ELEM_FLAGS, libc::NFT_SET_ELEM_INTERVAL_END));
            }
        }
        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let list = Attributes::default()
                .text(NFTA_SET_ELEM_LIST_SET, ANONYMOUS_SET)
                .number(NFTA_SET_ELEM_LIST_SET_ID, self.sets)
                .list(NFTA_SET_ELEM_LIST_ELEMENTS, chunk);
            self.create(libc::NFT_MSG_NEWSETELEM, &list);
        }
        self.sets
    }

    fn action(&mut self, action: &Action) -> Vec<Attributes> {
        const NFTA_VERDICT_CHAIN: u16 = 2;

        match action {
            Action::Accept => vec![verdict(&verdict_code(libc::NF_ACCEPT))],
            Action::Drop => vec![verdict(&verdict_code(libc::NF_DROP))],
            Action::Mark(mark) => {
                vec![constant(&mark.to_ne_bytes()), set_mark(), verdict(&verdict_code(libc::NF_ACCEPT))]
            }
            Action::NoTrack => vec![expression("notrack", &Attributes::default())],
            Action::SourceNat(IpAddr::V4(address)) => vec![constant(&address.octets()), source_nat(libc::NFPROTO_IPV4)],
            Action::SourceNat(IpAddr::V6(address)) => vec![constant(&address.octets()), source_nat(libc::NFPROTO_IPV6)],
            Action::Goto(rules) => {
                self.chains += 1;
                let name = format!("chain{}", self.chains);
                self.add_chain(&name, Attributes::default(), rules);
                vec![verdict(&verdict_code(libc::NFT_GOTO).text(NFTA_VERDICT_CHAIN, &name))]
            }
        }
    }
}

fn base_chain(kind: &str, hook: i32, priority: i32) -> Attributes {
    const NFTA_CHAIN_HOOK: u16 = 4;
    const NFTA_CHAIN_TYPE: u16 = 7;
    const NFTA_HOOK_HOOKNUM: u16 = 1;
    const NFTA_HOOK_PRIORITY: u16 = 2;
    let hook = Attributes::default().number(NFTA_HOOK_HOOKNUM, hook).number(NFTA_HOOK_PRIORITY, priority);
    Attributes::default().nested(NFTA_CHAIN_HOOK, &hook).text(NFTA_CHAIN_TYPE, kind)
}

fn set_element(family: Family, address: u128) -> Attributes {
    const NFTA_SET_ELEM_KEY: u16 = 1;
    Attributes::default().data(NFTA_SET_ELEM_KEY, &octets(family, address))
}

fn verdict_code(code: i32) -> Attributes {
    const NFTA_VERDICT_CODE: u16 = 1;
    Attributes::default().number(NFTA_VERDICT_CODE, code)
}

fn verdict(verdict: &Attributes) -> Attributes {
    const NFTA_IMMEDIATE_DREG: u16 = 1;
    const NFTA_DATA_VERDICT: u16 = 2;
    let immediate = Attributes::default()
        .number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT)
        .nested(NFTA_IMMEDIATE_DATA, &Attributes::default().nested(NFTA_DATA_VERDICT, verdict));
    expression("immediate", &immediate)
}

fn set_mark() -> Attributes {
    const NFTA_META_SREG: u16 = 3;
    let key = Attributes::default().number(NFTA_META_KEY, libc::NFT_META_MARK);
    expression("meta", &key.number(NFTA_META_SREG, libc::NFT_REG_1))
}

fn source_nat(family: i32) -> Attributes {
    const NFTA_NAT_TYPE: u16 = 1;
    const NFTA_NAT_FAMILY: u16 = 2;
    const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
    let kind = Attributes::default().number(NFTA_NAT_TYPE, libc::NFT_NAT_SNAT).number(NFTA_NAT_FAMILY, family);
    expression("nat", &kind.number(NFTA_NAT_REG_ADDR_MIN, libc::NFT_REG_1))
}

/// Merges a family's prefixes into disjoint ranges, since a set rejects overlaps. IPv4 addresses are in the highest
/// bits.
fn disjoint_ranges(family: Family, prefixes: &[(IpAddr, u8)]) -> Vec<RangeInclusive<u128>> {
    let mut prefixes = prefixes.to_vec();
    prefixes.retain(|(address, _)| Family::of(*address) == family);
    prefixes.sort_unstable();

    let mut ranges: Vec<RangeInclusive<u128>> = Vec::new();
    for (address, length) in prefixes {
        let first = match address {
            IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
            IpAddr::V6(address) => address.to_bits(),
        };
        let last = first | u128::MAX.checked_shr(length.into()).unwrap_or(0);
        match ranges.last_mut() {
            Some(range) if first <= range.end().saturating_add(1) => *range = *range.start()..=last.max(*range.end()),
            _ => ranges.push(first..=last),
        }
    }
    ranges
}

fn octets(family: Family, address: u128) -> Vec<u8> {
    let length = if family == Family::V4 { 4 } else { 16 };
    address.to_be_bytes()[..length].to_vec()
}

fn expression(name: &str, data: &Attributes) -> Attributes {
    const NFTA_EXPR_NAME: u16 = 1;
    const NFTA_EXPR_DATA: u16 = 2;
    Attributes::default().text(NFTA_EXPR_NAME, name).nested(NFTA_EXPR_DATA, data)
}

/// Returns the first attribute of the expressions below: the register that they load or read.
fn register() -> Attributes {
    Attributes::default().number(1, libc::NFT_REG_1)
}

fn constant(value: &[u8]) -> Attributes {
    expression("immediate", &register().data(NFTA_IMMEDIATE_DATA, value))
}

fn meta(key: i32) -> Attributes {
    expression("meta", &register().number(NFTA_META_KEY, key))
}

fn payload(base: i32, offset: i32, length: i32) -> Attributes {
    const NFTA_PAYLOAD_BASE: u16 = 2;
    const NFTA_PAYLOAD_OFFSET: u16 = 3;
    const NFTA_PAYLOAD_LEN: u16 = 4;
    let header = register().number(NFTA_PAYLOAD_BASE, base);
    expression("payload", &header.number(NFTA_PAYLOAD_OFFSET, offset).number(NFTA_PAYLOAD_LEN, length))
}

/// Loads `length` bytes at `offset` of the IP header.
fn ip_field(offset: i32, length: i32) -> Attributes {
    payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, length)
}

/// Loads `length` bytes at `offset` of the TCP, UDP or ICMP header.
fn l4_field(offset: i32, length: i32) -> Attributes {
    payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset, length)
}

fn fragment_header(offset: i32, length: i32) -> Attributes {
    const NFTA_EXTHDR_TYPE: u16 = 2;
    const NFTA_EXTHDR_OFFSET: u16 = 3;
    const NFTA_EXTHDR_LEN: u16 = 4;
    let header = register().bytes(NFTA_EXTHDR_TYPE, &[libc::IPPROTO_FRAGMENT as u8]);
    expression("exthdr", &header.number(NFTA_EXTHDR_OFFSET, offset).number(NFTA_EXTHDR_LEN, length))
}

fn compare(operator: i32, value: &[u8]) -> Attributes {
    const NFTA_CMP_OP: u16 = 2;
    const NFTA_CMP_DATA: u16 = 3;
    expression("cmp", &register().number(NFTA_CMP_OP, operator).data(NFTA_CMP_DATA, value))
}

fn equals(load: Attributes, value: &[u8]) -> Vec<Attributes> {
    vec![load, compare(libc::NFT_CMP_EQ, value)]
}

fn between(load: Attributes, first: &[u8], last: &[u8]) -> Vec<Attributes> {
    if first == last {
        return equals(load, first);
    }
    vec![load, compare(libc::NFT_CMP_GTE, first), compare(libc::NFT_CMP_LTE, last)]
}

fn has_any_bit(load: Attributes, mask: u16) -> Vec<Attributes> {
    const NFTA_BITWISE_DREG: u16 = 2;
    const NFTA_BITWISE_LEN: u16 = 3;
    const NFTA_BITWISE_MASK: u16 = 4;
    const NFTA_BITWISE_XOR: u16 = 5;
    let bitwise = register()
        .number(NFTA_BITWISE_DREG, libc::NFT_REG_1)
        .number(NFTA_BITWISE_LEN, 2)
        .data(NFTA_BITWISE_MASK, &mask.to_be_bytes())
        .data(NFTA_BITWISE_XOR, &[0; 2]);
    vec![load, expression("bitwise", &bitwise), compare(libc::NFT_CMP_NEQ, &[0; 2])]
}
