//! The entry point for fuzzing.

use crate::{diff, merge, parse, parse_decap, warnings};

/// Reads any bytes as the file of a node, of a cluster and of a backend.
///
/// # Panics
/// Only if it has found a bug.
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let own = parse("own.toml", "[[interface]]\nname = \"eth0\"\n").expect("this file is valid");
    for result in [parse("node.toml", &text), merge("cluster.toml", &text, &own)] {
        match result {
            Ok(config) => {
                let _ = warnings(&config, &[]);
                let _ = diff(&own, &config);
            }
            Err(errors) => assert!(!errors.to_string().is_empty()),
        }
    }
    let _ = parse_decap("backend.toml", &text);
}
