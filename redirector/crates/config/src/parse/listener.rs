//! Reads the keys of `[node]` that concern the HTTP listener.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::reader::Reader;
use super::values::InvalidValue;

/// The listener has no authentication, so by default only this host can reach it.
pub(super) const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4202);

pub(super) fn host_names(r: &mut Reader<'_>) -> Vec<String> {
    r.elements("http_names").iter().filter_map(|item| item.parsed(host_name)).collect()
}

pub(super) fn address(text: &str) -> Result<Option<SocketAddr>, InvalidValue> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => Ok(Some(address)),
        _ if text == "off" => Ok(None),
        _ => Err(InvalidValue::new(
            format!("{text:?} is not an address with a port"),
            "write it as in \"127.0.0.1:4202\" or \"[::]:4202\", or write \"off\"",
        )),
    }
}

fn host_name(text: &str) -> Result<String, InvalidValue> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        let fix = "write it without scheme and port, as in \"lb1.example.com\"";
        return Err(InvalidValue::new(format!("{text:?} is not a host name"), fix));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_has_an_address_with_a_port_or_is_off() {
        assert_eq!(address("127.0.0.1:4202").ok(), Some(Some(DEFAULT_ADDRESS)));
        assert_eq!(address("off").ok(), Some(None));
        assert!(["4202", "127.0.0.1", "localhost:4202", "[::]:0"].iter().all(|text| address(text).is_err()));
        assert!(host_name("lb1.example.com").is_ok() && host_name("lb1:4202").is_err());
    }
}
