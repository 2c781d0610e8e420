//! Classifies failed handshakes by their TLS alert.

use quinn::ConnectionError;

/// TLS alerts about certificates (RFC 8446, section 6.2): bad, unsupported, revoked, expired, unknown, unknown
/// authority, access denied, wrong signature, missing.
const CERTIFICATE_ALERTS: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// TLS alert for a certificate that is not valid now.
const EXPIRED_ALERT: u64 = 45;

/// TLS alert if ALPN finds no common protocol (RFC 7301, section 3.2).
const NO_PROTOCOL_ALERT: u64 = 120;

/// Offset of TLS alerts in QUIC error codes (RFC 9001, section 4.8).
const ALERT_BASE: u64 = 0x100;

/// Returns whether either node rejected the other's certificate.
pub(super) fn is_rejection(error: &ConnectionError) -> bool {
    alert(error).is_some_and(|alert| CERTIFICATE_ALERTS.contains(&alert))
}

/// Returns whether either node found the other's certificate expired, or not yet valid.
pub(super) fn is_expiry(error: &ConnectionError) -> bool {
    alert(error) == Some(EXPIRED_ALERT)
}

/// Returns whether the peer found this node's certificate expired, or not yet valid.
pub(super) fn is_own_expiry(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ConnectionClosed(_)) && is_expiry(error)
}

/// Returns whether the two nodes have no version in common.
pub(super) fn is_version_mismatch(error: &ConnectionError) -> bool {
    alert(error) == Some(NO_PROTOCOL_ALERT)
}

fn alert(error: &ConnectionError) -> Option<u64> {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return None,
    };
    u64::from(code).checked_sub(ALERT_BASE)
}
