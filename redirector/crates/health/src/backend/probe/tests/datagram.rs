//! DNS and SIP servers that serve, although they do not respond as a resolver or a telephone would.

use super::*;

/// Reads a probe as the configuration file has it.
fn configured(probe: &str) -> ProbeKind {
    let text = include_str!("../../../../../../example-small.toml");
    let text = text.replacen("[[pool.backend]]", &format!("[pool.probe]\n{probe}\n[[pool.backend]]"), 1);
    let config = redirector_config::parse("probe.toml", &text).unwrap_or_else(|mistakes| panic!("{mistakes}"));
    config.pools[0].probe.clone().expect("the pool has a probe").request
}

/// Starts the authoritative server of `example.org`, which has only an IPv6 address. It refuses other names.
async fn authoritative() -> u16 {
    const NAME: &[u8] = b"\x07example\x03org\x00";
    const AAAA: [u8; 4] = [0, 28, 0, 1];
    datagrams(|query| {
        let mut response = query.to_vec();
        let (code, records) = match query[12..].strip_prefix(NAME) {
            Some(request) if request == AAAA => (0, 1),
            Some(_) => (0, 0),
            None => (5, 0),
        };
        response[2] = 0x84;
        response[3] = code;
        response[7] = records;
        if records > 0 {
            // A pointer to the name in the query, type, class, time to live, and the address.
            response.extend([0xc0, 12].into_iter().chain(AAAA).chain([0, 0, 0, 60, 0, 16]));
            response.extend(Ipv6Addr::LOCALHOST.octets());
        }
        vec![response]
    })
    .await
}

#[tokio::test]
async fn dns_probe_selects_query_type_and_response_codes() {
    let port = authoritative().await;
    let dns = |fields: &str| configured(&format!("kind = \"dns\"\nport = {port}\n{fields}"));
    assert_eq!(probe(dns("name = \"example.org\"\nquery_type = \"AAAA\"")).await, Ok(()));
    assert_timeout(dns("name = \"example.org\""), "reply without an address").await;
    assert_timeout(dns("name = \"example.org\"\nquery_type = \"MX\""), "reply without a record").await;
    assert_eq!(probe(dns("name = \"example.com\"\nresponse_codes = [\"NOERROR\", \"REFUSED\"]")).await, Ok(()));
    assert_timeout(dns("name = \"example.com\""), "server returned REFUSED").await;
}

/// A server that limits its replies may send a header that only says that the records are missing.
#[tokio::test]
async fn dns_probe_accepts_a_truncated_answer() {
    let port = datagrams(|query| {
        let mut response = query.to_vec();
        response[2] |= 0x82;
        vec![response]
    });
    assert_eq!(probe(resolves(port.await, QueryType::A, &[ResponseCode::NoError])).await, Ok(()));
}

/// Starts a SIP server that responds to each request with this status.
async fn sip(status: u16) -> u16 {
    datagrams(move |request| {
        let request = String::from_utf8_lossy(request);
        let copied = ["Via:", "From:", "To:", "Call-ID:", "CSeq:"];
        let copied = request.lines().filter(|line| copied.iter().any(|name| line.starts_with(name)));
        let headers: String = copied.map(|line| format!("{line}\r\n")).collect();
        vec![format!("SIP/2.0 {status} Status\r\n{headers}Content-Length: 0\r\n\r\n").into_bytes()]
    })
    .await
}

#[tokio::test]
async fn sip_probe_accepts_servers_that_challenge_it_or_do_not_know_the_user_or_the_method() {
    for status in [200, 401, 404, 405, 407, 501] {
        let port = sip(status).await;
        assert_eq!(probe(configured(&format!("kind = \"sip\"\nport = {port}"))).await, Ok(()), "{status}");
    }
    let port = sip(503).await;
    let overloaded = configured(&format!("kind = \"sip\"\nport = {port}"));
    assert_timeout(overloaded, "status 503 is not 200, 401, 404, 405, 407, 501").await;
    let all = configured(&format!("kind = \"sip\"\nport = {port}\nstatus = [200, \"401-407\", 503]"));
    assert_eq!(probe(all).await, Ok(()));
}
