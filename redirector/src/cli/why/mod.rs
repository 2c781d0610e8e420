//! `why`: prints where a flow goes, and why.

#[cfg(test)]
mod tests;
mod text;

use anyhow::Result;

use super::output::Output;
use super::target::Target;
use crate::api::why::{self, WhyRequest};

#[derive(Debug, clap::Args)]
pub(super) struct Why {
    #[command(flatten)]
    request: WhyRequest,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Why {
    pub(super) fn run(self) -> Result<()> {
        let path = format!("/v1/why?{}", serde_urlencoded::to_string(self.request)?);
        let explanation = self.target.view(&path, |source| why::explain(source, self.request))?;
        self.output.one(&explanation, || explanation.text())
    }
}
