//! The user who runs a client of the control socket.

use std::fs;
use std::os::unix::net::UnixStream;

use rustix::net::sockopt::socket_peercred;

/// Returns the user's name. With `sudo`, this is the user who has logged in.
pub(super) fn user_of(client: &UnixStream) -> String {
    let Ok(credentials) = socket_peercred(client) else { return "unknown".to_owned() };
    let login = fs::read_to_string(format!("/proc/{}/loginuid", credentials.pid.as_raw_pid()));
    // Services have no login, which reads as -1.
    let login = login.ok().and_then(|id| id.trim().parse().ok()).filter(|id| *id != u32::MAX);
    let id = login.unwrap_or(credentials.uid.as_raw());
    name_of(id, &fs::read_to_string("/etc/passwd").unwrap_or_default())
}

/// Returns the name of a user id, or the id if the list has none (passwd(5)).
fn name_of(id: u32, passwd: &str) -> String {
    let users = passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse::<u32>().ok()?))
    });
    let name = users.into_iter().find(|(_, of)| *of == id).map(|(name, _)| name.to_owned());
    name.unwrap_or_else(|| id.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_has_a_name_or_an_id() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\n# broken\nalice:x:1000:100::/home/alice:\n";
        assert_eq!(["root", "alice", "7"].map(str::to_owned), [0, 1000, 7].map(|id| name_of(id, passwd)));
    }

    #[test]
    fn own_process_is_known() {
        let (client, _server) = UnixStream::pair().unwrap();
        assert_ne!(user_of(&client), "unknown");
    }
}
