//! Probes that a real server must tolerate for a long time.

mod mysql;
