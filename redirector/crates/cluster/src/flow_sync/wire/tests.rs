use proptest::prelude::*;
use redirector_ebpf::packet::{Address, Tuple, protocol};
use redirector_types::node::NodeId;

use super::*;

const CLUSTER: u32 = 7;

fn header() -> impl Strategy<Value = Header> {
    (1..=254u8, any::<u64>(), any::<u64>(), any::<u64>(), any::<bool>(), any::<u64>()).prop_map(
        |(sender, incarnation, sequence, receiver_incarnation, is_in_sync, slot_table_version)| Header {
            cluster: CLUSTER,
            sender: NodeId(sender),
            incarnation,
            sequence,
            receiver_incarnation,
            is_in_sync,
            slot_table_version,
        },
    )
}

/// Flows whose service and backend ids are 0 to 4.
fn flow() -> impl Strategy<Value = FlowCopy> {
    let kinds = prop::sample::select(vec![
        (FlowState::Established, protocol::TCP),
        (FlowState::Closing, protocol::TCP),
        (FlowState::UdpStream, protocol::UDP),
        (FlowState::Other, protocol::ICMP),
    ]);
    let addresses = (any::<bool>(), any::<[u32; 4]>(), any::<[u32; 4]>(), any::<u16>(), any::<u16>());
    let numbers = (0..5u16, 0..5u16, 0..=super::IDLE_MAX_S, any::<u64>(), any::<u32>(), (1..=254u8).prop_map(NodeId));
    (kinds, addresses, numbers).prop_map(
        |((state, protocol), (v6, src, dst, sport, dport), (service, backend, idle_s, age_ms, serial, member))| {
            let address = |words: [u32; 4]| if v6 { Address { words } } else { Address::v4(words[0]) };
            let tuple = Tuple { src: address(src), dst: address(dst), sport, dport, protocol };
            let binding =
                if sport < CHECK_PORTS.end { Binding::NONE } else { Binding::new(member.0, dport as u8, sport) };
            let source = Source { binding, place: binding.port().into() };
            FlowCopy { key: FlowKey::new(&tuple, v6), state, service, backend, idle_s, age_ms, serial, source }
        },
    )
}

fn encode_batch(header: Header, flows: &[FlowCopy]) -> Vec<u8> {
    let mut writer = BatchWriter::new(header, BATCH_BYTES_MAX);
    for flow in flows {
        writer.push(flow, &format!("service-{}", flow.service), &format!("pool/{}", flow.backend)).unwrap();
    }
    writer.finish()
}

const CHECKSUM: usize = 4;
const DAMAGED: BatchError = BatchError::Frame(FrameError::Damaged);
const FOREIGN: BatchError = BatchError::Frame(FrameError::Foreign);

/// Changes bytes and corrects length and checksum, like a malicious peer.
fn with_new_checksum(mut bytes: Vec<u8>, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    bytes.truncate(bytes.len() - CHECKSUM);
    change(&mut bytes);
    if let Some(length) = bytes.len().checked_sub(16) {
        bytes[4..8].copy_from_slice(&(length as u32).to_le_bytes());
    }
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

proptest! {
    #[test]
    fn batch_survives_encoding_and_decoding(header in header(), flows in prop::collection::vec(flow(), 0..60)) {
        let batch = Batch::read(&encode_batch(header, &flows), CLUSTER).unwrap();
        prop_assert_eq!(batch.header, header);
        prop_assert_eq!(batch.flows.len(), flows.len());
        for (read, flow) in batch.flows.iter().zip(&flows) {
            let service = usize::from(read.service);
            let backend = usize::from(read.backend);
            prop_assert_eq!(&batch.services[service], &format!("service-{}", flow.service));
            prop_assert_eq!(&batch.backends[backend], &format!("pool/{}", flow.backend));
            prop_assert_eq!(FlowCopy { service: flow.service, backend: flow.backend, ..*read }, *flow);
        }
    }

    #[test]
    fn batch_of_wrong_length_is_rejected(
        header in header(),
        flows in prop::collection::vec(flow(), 1..20),
        at: prop::sample::Index,
        more in prop::collection::vec(any::<u8>(), 1..9),
    ) {
        let bytes = encode_batch(header, &flows);
        let length = at.index(bytes.len());
        prop_assert!(Batch::read(&bytes[..length], CLUSTER).is_err());
        prop_assert!(Batch::read(&[&bytes[..], &more].concat(), CLUSTER).is_err());
        // Also with a correct checksum.
        let length = length.min(bytes.len() - CHECKSUM - 1);
        prop_assert!(Batch::read(&with_new_checksum(bytes.clone(), |bytes| bytes.truncate(length)), CLUSTER).is_err());
        prop_assert!(Batch::read(&with_new_checksum(bytes, |bytes| bytes.extend(more)), CLUSTER).is_err());
    }

    #[test]
    fn decoder_accepts_only_what_the_encoder_can_write(
        start in prop::collection::vec(any::<u8>(), 0..300),
        header in header(),
        flows in prop::collection::vec(flow(), 0..9),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        prop_assert!(Batch::read(&start, CLUSTER).is_err());
        prop_assert!(Response::read(&start, CLUSTER).is_err());
        let changed = with_new_checksum(encode_batch(header, &flows), |bytes| {
            for (at, value) in changes {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
        });
        if let Ok(batch) = Batch::read(&changed, CLUSTER) {
            let mut writer = BatchWriter::new(batch.header, BATCH_BYTES_MAX);
            for flow in &batch.flows {
                let service = usize::from(flow.service);
                let backend = usize::from(flow.backend);
                prop_assert!(flow.idle_s <= super::IDLE_MAX_S);
                writer.push(flow, &batch.services[service], &batch.backends[backend]).unwrap();
            }
        }
    }

    #[test]
    fn response_survives_encoding_and_changes_are_detected(
        status in prop::sample::select(vec![BatchStatus::Stored, BatchStatus::Damaged, BatchStatus::Stale, BatchStatus::Rejected, BatchStatus::UnknownNames]),
        numbers: (u64, u64),
        missed in prop::collection::vec(any::<u16>(), 0..30),
        at: prop::sample::Index,
        flip in 1..=255u8,
    ) {
        let (incarnation, sequence) = numbers;
        let response = Response { status, node: NodeId(3), cluster: CLUSTER, incarnation, sequence, missed };
        let mut bytes = response.write();
        prop_assert_eq!(Response::read(&bytes, CLUSTER), Ok(response));
        prop_assert_eq!(Response::read(&bytes, CLUSTER + 1), Err(FOREIGN));
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        prop_assert_eq!(Response::read(&bytes, CLUSTER), Err(DAMAGED));
    }
}

fn sample_flow() -> FlowCopy {
    let tuple = Tuple {
        src: Address::v4(u32::from_ne_bytes([10, 0, 0, 1])),
        dst: Address::v4(u32::from_ne_bytes([192, 0, 2, 1])),
        sport: 40_000_u16.to_be(),
        dport: 443_u16.to_be(),
        protocol: protocol::TCP,
    };
    let key = FlowKey::new(&tuple, false);
    FlowCopy {
        key,
        state: FlowState::Established,
        service: 3,
        backend: 9,
        idle_s: 1,
        age_ms: 2,
        serial: 5,
        source: Source::NONE,
    }
}

const HEAD: Header = Header {
    cluster: CLUSTER,
    sender: NodeId(1),
    incarnation: 2,
    sequence: 3,
    receiver_incarnation: 5,
    is_in_sync: true,
    slot_table_version: 4,
};

#[test]
fn other_versions_clusters_and_invalid_fields_are_rejected() {
    let bytes = encode_batch(HEAD, &[sample_flow()]);
    assert_eq!(Batch::read(&bytes, 8), Err(FOREIGN));
    let newer = BatchError::Frame(FrameError::Newer { found: 2, known: 1 });
    let unknown = BatchError::Frame(FrameError::UnknownContent { format: 1 });
    for (at, value, rejected) in [(0, Kind::FlowsResponse as u8, FOREIGN), (1, 2, newer), (20, 2, unknown)] {
        let changed = with_new_checksum(bytes.clone(), |bytes| bytes[at] = value);
        assert_eq!(Batch::read(&changed, CLUSTER), Err(rejected), "{value} at {at}");
    }
    let udp = FlowKey::new(&Tuple { protocol: protocol::UDP, ..sample_flow().key.tuple() }, false);
    type Change = fn(&mut Batch, FlowKey);
    let cases: [(&str, Change); 13] = [
        ("node id", |batch, _| batch.header.sender = NodeId::NONE),
        ("node id", |batch, _| batch.header.sender = NodeId(255)),
        ("name", |batch, _| batch.services[0].clear()),
        ("name", |batch, _| batch.services[0] = "a".repeat(255)),
        ("name", |batch, _| batch.backends[0] = "a\0b".to_owned()),
        ("state", |batch, _| batch.flows[0].state = FlowState::SynSent),
        ("state", |batch, _| batch.flows[0].state = FlowState::UdpStream),
        ("state", |batch, _| batch.flows[0].state = FlowState::UdpNew),
        ("state", |batch, _| batch.flows[0].state = FlowState::Other),
        ("state", |batch, udp| batch.flows[0].key = udp),
        ("service", |batch, _| batch.flows[0].service = 1),
        ("backend", |batch, _| batch.flows[0].backend = 1),
        ("idle time", |batch, _| batch.flows[0].idle_s = super::IDLE_MAX_S + 1),
    ];
    for (field, change) in cases {
        let mut batch = Batch::read(&bytes, CLUSTER).unwrap();
        change(&mut batch, udp);
        let changed = codec::seal_packed(Kind::Flows, CLUSTER.into(), &batch);
        assert_eq!(Batch::read(&changed, CLUSTER), Err(BatchError::Invalid(field)), "{batch:?}");
    }
    assert_eq!(Batch::read(&vec![0; BATCH_BYTES_MAX + 1], CLUSTER), Err(BatchError::Invalid("length")));
}

#[test]
fn batch_keeps_its_size_limit_and_rejects_invalid_flows() {
    let mut writer = BatchWriter::new(HEAD, 1_000);
    while writer.push(&sample_flow(), "web", "pool/a") == Ok(()) {}
    assert_eq!(writer.push(&sample_flow(), "", "pool/a"), Err(PushError::InvalidName));
    assert_eq!(writer.push(&sample_flow(), "web", &"a".repeat(136)), Err(PushError::InvalidName));
    let absurd = FlowCopy { state: FlowState::UdpStream, ..sample_flow() };
    assert_eq!(writer.push(&absurd, "web", "pool/a"), Err(PushError::InvalidState));
    let count = writer.flows.len();
    let bytes = writer.finish();
    assert!(bytes.len() <= 1_000 && count > 40, "{count} flows in {} bytes", bytes.len());
    assert_eq!(Batch::read(&bytes, CLUSTER).unwrap().flows.len(), count);
}
