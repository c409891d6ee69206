//! The code blocks of a page of the manual.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

/// The text between two code fences.
#[derive(Debug)]
pub struct Block {
    /// The nearest heading above it.
    heading: String,
    /// The word after the opening fence.
    language: String,
    /// The lines between the fences.
    pub text: String,
}

/// The blocks of a page that a test has not taken yet.
#[derive(Debug)]
pub struct Page {
    path: &'static str,
    blocks: Vec<Block>,
}

impl Page {
    /// Reads the page at `path` below `docs`.
    pub fn open(path: &'static str) -> Result<Self> {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(path);
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let mut blocks = Vec::new();
        let mut heading = "";
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                heading = line.trim_start_matches('#').trim();
            } else if let Some(language) = line.strip_prefix("```") {
                let text = lines.by_ref().take_while(|line| *line != "```").flat_map(|line| [line, "\n"]).collect();
                blocks.push(Block { heading: heading.to_owned(), language: language.to_owned(), text });
            }
        }
        Ok(Self { path, blocks })
    }

    /// Divides the page before the first block under `heading`, so that two tests can share it.
    pub fn split_at(mut self, heading: &str) -> Result<(Self, Self)> {
        let position = self.position(heading)?;
        let rest = Self { path: self.path, blocks: self.blocks.split_off(position) };
        Ok((self, rest))
    }

    /// Takes the next block under `heading`.
    pub fn take(&mut self, heading: &str) -> Result<Block> {
        let position = self.position(heading)?;
        Ok(self.blocks.remove(position))
    }

    /// Takes the text of the first block that starts with `beginning`.
    pub fn take_example(&mut self, beginning: &str) -> Result<String> {
        let position = self.blocks.iter().position(|block| block.text.starts_with(beginning));
        let position = position.with_context(|| format!("{} has no example that begins with {beginning:?}", self.path))?;
        Ok(self.blocks.remove(position).text)
    }

    /// Fails if the page has shell commands that the test has not taken.
    pub fn finish(self) -> Result<()> {
        let untested = Vec::from_iter(self.blocks.iter().filter(|block| block.language == "sh"));
        ensure!(untested.is_empty(), "no test runs these commands of {}: {untested:#?}", self.path);
        Ok(())
    }

    fn position(&self, heading: &str) -> Result<usize> {
        let position = self.blocks.iter().position(|block| block.heading == heading);
        position.with_context(|| format!("{} has no further block under {heading:?}", self.path))
    }
}
