//! The packages, and the commands that their units run.

mod commands;
mod contents;
mod systemd;
