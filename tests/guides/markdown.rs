//! Reads a guide into the pieces that the tests check.

use std::collections::BTreeSet;

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// The pieces of one Markdown text.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// The anchors of its headings, as GitHub makes them.
    pub(crate) anchors: BTreeSet<String>,
    /// The targets of links and pictures.
    pub(crate) links: Vec<String>,
    /// Code within a line.
    pub(crate) spans: Vec<String>,
    /// Language and text of each block of code.
    pub(crate) blocks: Vec<(String, String)>,
}

impl Page {
    pub(crate) fn parse(text: &str) -> Self {
        let mut page = Self::default();
        // The text of the present heading or block.
        let mut inner = String::new();
        let mut language = String::new();
        for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.to_string());
                }
                Event::Start(Tag::Heading { .. }) => inner.clear(),
                Event::Start(Tag::CodeBlock(kind)) => {
                    inner.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(language) => language.to_string(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::Text(text) => inner.push_str(&text),
                Event::Code(code) => {
                    inner.push_str(&code);
                    page.spans.push(code.to_string());
                }
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&inner),
                Event::End(TagEnd::CodeBlock) => page.blocks.push((language.clone(), inner.clone())),
                _ => {}
            }
        }
        page
    }

    fn add_anchor(&mut self, heading: &str) {
        let mut plain = heading.to_lowercase().replace(' ', "-");
        plain.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        let mut anchor = plain.clone();
        let mut repeats = 0;
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
}

#[test]
fn page_has_anchors_links_and_code() {
    let page = Page::parse(
        "# Add, `weigh` it\n## `[[pool.backend]]`\n# Add, weigh it\n[a](b.md#c) ![d](e.svg) `get\nnodes`\n\n\
         1. Type:\n\n   ```sh\n   # no heading\n   ```\n",
    );
    assert_eq!(Vec::from_iter(page.anchors), ["add-weigh-it", "add-weigh-it-1", "poolbackend"]);
    assert_eq!(page.links, ["b.md#c", "e.svg"]);
    assert_eq!(page.spans, ["weigh", "[[pool.backend]]", "get nodes"]);
    assert_eq!(page.blocks, [("sh".to_owned(), "# no heading\n".to_owned())]);
}
