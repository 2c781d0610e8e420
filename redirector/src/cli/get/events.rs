//! `get events`: the event log on a node's disk. The agent need not run.

use std::{fs, io, thread};

use anyhow::{Result, bail};
use redirector_config::NodeConfig;

use crate::api::Client;
use crate::api::view::{Event, EventOptions, EventReader, FOLLOW_INTERVAL};
use crate::cli::output::{Output, Reader, cell, cells, time};
use crate::cli::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Events {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    options: EventOptions,
    #[command(flatten)]
    output: Output,
}

const HEADER: &str = "TIME KIND NODE MESSAGE";

impl Events {
    pub(super) fn run(self) -> Result<()> {
        if self.node.is_unreadable() {
            return self.print_from_api(&self.node.client()?);
        }
        let agent = self.node.agent()?;
        match fs::read_dir(&agent.settings.data_dir) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => self.print_from_api(&agent.client()),
            _ => self.print_from_disk(&agent.settings),
        }
    }

    fn print_from_disk(&self, node: &NodeConfig) -> Result<()> {
        let (mut reader, mut events) = EventReader::start(node, self.options.last)?;
        if !self.options.follow {
            return self.output.for_log().list(HEADER, events, row);
        }
        loop {
            for event in &events {
                if self.print_line(event)? == Reader::Gone {
                    return Ok(());
                }
            }
            thread::sleep(FOLLOW_INTERVAL);
            events = reader.read_new()?;
        }
    }

    fn print_from_api(&self, client: &Client) -> Result<()> {
        let path = format!("/v1/events?{}", serde_urlencoded::to_string(self.options)?);
        if !self.options.follow {
            return self.output.for_log().list(HEADER, client.get::<Vec<Event>>(&path)?, row);
        }
        for event in client.follow(&path)? {
            if self.print_line(&event?)? == Reader::Gone {
                return Ok(());
            }
        }
        bail!("the agent has stopped")
    }

    fn print_line(&self, event: &Event) -> Result<Reader> {
        self.output.line(event, || row(event).join("   "))
    }
}

fn row(event: &Event) -> Vec<String> {
    match event {
        Event::Event(event) => {
            let message = event.message.replace(['\n', '\r'], " ");
            cells![time(event.at.at_ms), event.kind, cell(event.node_name.as_ref()), message]
        }
        Event::Damaged { file, line, damage } => {
            cells!["-", "damaged", "-", format!("{}, line {line}: {damage}", file.display())]
        }
        Event::Unknown { file, line, unknown_format } => {
            cells!["-", "unknown", "-", format!("{}, line {line}: {unknown_format}", file.display())]
        }
    }
}
