//! Responses that the real servers of the end-to-end tests do not give.

use super::*;

#[tokio::test]
async fn database_probes_reject_other_protocols() {
    for response in [b"".as_slice(), b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let port = server(response, b"", NOW, false).await;
        assert!(probe(ProbeKind::Postgres { port, name: None, query: None, receive: None }).await.is_err());
        assert!(probe(ProbeKind::Redis { port, query: None, receive: None }).await.is_err());
        assert!(probe(ProbeKind::Ldap { port }).await.is_err());
    }
}

#[tokio::test]
async fn postgres_probe_tells_a_denied_login_from_a_broken_server() {
    for (fields, is_denial, reason) in [
        ("C08P01\0Mno such database: postgres\0\0", true, "set its `name`"),
        ("C08P01\0Mpgbouncer cannot connect to server\0\0", false, "cannot reach its server"),
        ("C08P01\0Mdatabase \"app\" is disabled\0\0", false, "accepts no connections"),
        ("C53100\0Mcould not write init file\0\0", false, "53100"),
    ] {
        let response = [&[b'E', 0, 0, 0, 4 + fields.len() as u8], fields.as_bytes()].concat();
        let port = server(response.leak(), b"", NOW, false).await;
        let request = |query| ProbeKind::Postgres { port, name: None, query, receive: None };
        assert_eq!(probe(request(None)).await.is_ok(), is_denial, "{fields:?}");
        assert!(probe(request(Some("select 1".into()))).await.unwrap_err().contains(reason), "{fields:?}");
    }
}

#[tokio::test]
async fn ldap_probe_reads_the_responses_of_active_directory() {
    let success = b"\x30\x84\0\0\0\x10\x02\x01\x02\x61\x84\0\0\0\x07\x0a\x01\x00\x04\x00\x04\x00";
    let unavailable = b"\x30\x84\0\0\0\x10\x02\x01\x02\x61\x84\0\0\0\x07\x0a\x01\x34\x04\x00\x04\x00";
    assert_eq!(probe(ProbeKind::Ldap { port: server(success, b"", NOW, false).await }).await, Ok(()));
    let why = probe(ProbeKind::Ldap { port: server(unavailable, b"", NOW, false).await }).await.unwrap_err();
    assert_eq!(why, "the bind failed with result code 52");
}

#[tokio::test]
async fn redis_probe_compares_only_the_role() {
    let passes = |query: &'static str, reply: &'static str, receive: &'static str| async move {
        let port = serve(move |mut stream| async move {
            for response in ["+PONG\r\n", reply] {
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        probe(ProbeKind::Redis { port: port.await, query: Some(query.into()), receive: Some(receive.into()) })
            .await
            .is_ok()
    };
    let replica = "*5\r\n$5\r\nslave\r\n$6\r\nmaster\r\n:6379\r\n$9\r\nconnected\r\n:14\r\n";
    assert!(!passes("ROLE", replica, "master").await, "its primary's host is named `master`");
    assert!(!passes("role", replica, "master").await);
    assert!(passes("ROLE", replica, "slave").await);
    assert!(passes("ROLE", "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n", "master").await);
    assert!(passes("INFO replication", "$27\r\n# Replication\r\nrole:slave\r\n\r\n", "role:slave").await);
    assert!(passes("CONFIG GET appendonly", "*2\r\n$10\r\nappendonly\r\n$2\r\nno\r\n", "no").await);
}
