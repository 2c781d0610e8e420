//! As much of SIP (RFC 3261) as the example needs.

/// Headers that a response repeats (section 8.2.6.2).
const REPEATED: [&str; 5] = ["Via", "From", "To", "Call-ID", "CSeq"];

pub(crate) struct Request<'a> {
    pub(crate) method: &'a str,
    pub(crate) call_id: &'a str,
    headers: Vec<(&'a str, &'a str)>,
}

impl<'a> Request<'a> {
    pub(crate) fn parse(datagram: &'a [u8]) -> Option<Self> {
        let mut lines = str::from_utf8(datagram).ok()?.lines().take_while(|line| !line.is_empty());
        let (method, _) = lines.next()?.strip_suffix(" SIP/2.0")?.split_once(' ')?;
        let headers = lines.filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim()));
        let headers: Vec<_> = headers.filter(|(name, _)| REPEATED.contains(name)).collect();
        let (_, call_id) = headers.iter().find(|(name, _)| *name == "Call-ID")?;
        Some(Self { method, call_id, headers })
    }

    /// Returns the response. Its header `Server` shows which instance has sent it.
    pub(crate) fn response(&self, status: &str, token: u64) -> String {
        let mut text = format!("SIP/2.0 {status}\r\n");
        for (name, value) in &self.headers {
            let tag = if *name == "To" && !value.contains(";tag=") { ";tag=server" } else { "" };
            text += &format!("{name}: {value}{tag}\r\n");
        }
        text + &format!("Server: call-server/{token}\r\nContent-Length: 0\r\n\r\n")
    }
}
