//! Tests of the frame format.

use redirector_golden::{Golden, hex};

use crate::quic::Channel;
use crate::quic::frame::{FrameError, HEADER, Header, Kind, PAYLOAD_MAX, VERSION, check_length, header};

pub(super) fn frame(channel: Channel, kind: Kind, payload: &[u8]) -> Vec<u8> {
    [header(channel, kind, payload).as_slice(), payload].concat()
}

/// Decodes bytes that should be one frame.
fn read(bytes: &[u8]) -> Result<(Channel, Kind), FrameError> {
    let (first, payload) = bytes.split_first_chunk::<HEADER>().unwrap();
    let header = Header::read(first)?;
    header.check(payload)?;
    Ok((header.channel, header.kind))
}

#[test]
fn frames_match_their_golden_file() {
    let mut golden = Golden::default();
    for channel in Channel::ALL {
        for kind in Kind::ALL {
            let bytes = frame(channel, kind, b"ab");
            assert_eq!(read(&bytes), Ok((channel, kind)));
            golden.line(format_args!("{channel:?} {kind:?} {}", hex(&bytes)));
        }
    }
    golden.check("transport.txt");
}

#[test]
fn invalid_header_fields_are_named_in_the_error() {
    let changed = |at: usize, to: u8| {
        let mut bytes = frame(Channel::Flows, Kind::OneWay, b"payload");
        bytes[at] = to;
        read(&bytes).unwrap_err()
    };
    assert_eq!(changed(0, b'X'), FrameError::Magic(*b"XDTP"));
    assert_eq!(changed(4, VERSION + 1), FrameError::Version { theirs: VERSION + 1 });
    assert_eq!(changed(5, 3), FrameError::Field { field: "channel", value: 3 });
    assert_eq!(changed(6, 5), FrameError::Field { field: "kind", value: 5 });
    assert_eq!(changed(7, 1), FrameError::Field { field: "7", value: 1 });
    assert!(matches!(changed(8, 2), FrameError::Oversized(_)));
    assert_eq!(changed(11, 8), FrameError::Truncated { present: HEADER + 7, promised: HEADER + 8 });
    assert_eq!(changed(11, 6), FrameError::Trailing(1));
    let message = changed(4, 9).to_string();
    assert!(message.contains("version 9") && message.contains(&format!("version {VERSION}")), "{message}");
}

#[test]
fn payload_limit_is_exact() {
    let mut payload = vec![7; PAYLOAD_MAX];
    let first = header(Channel::Flows, Kind::OneWay, &payload);
    assert_eq!(Header::read(&first).unwrap().check(&payload), Ok(()));
    assert_eq!(check_length(&payload), Ok(()));
    payload.push(7);
    assert_eq!(check_length(&payload), Err(FrameError::Oversized(PAYLOAD_MAX + 1)));
}
