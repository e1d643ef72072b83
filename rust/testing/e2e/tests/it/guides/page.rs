//! Reads configuration blocks from the README and the guides.

use gabion_testkit::source_root;
use gabion_testkit::wait::avoid_midnight;

/// The reference pages that continue a guide with further configurations.
const REFERENCE: [&str; 5] = [
    "reference/envoy",
    "reference/envoy-module",
    "reference/helm",
    "reference/in-flight",
    "reference/nginx",
];

/// The one configuration on a page that contains `mark`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// `README`, the name of a guide without `.md`, or one of [`REFERENCE`].
    pub(super) page: &'static str,
    mark: &'static str,
}

pub(super) const fn block(page: &'static str, mark: &'static str) -> Block {
    Block { page, mark }
}

/// Declares a constant for each block, and `BLOCKS` with all of them.
macro_rules! blocks {
    ($($name:ident: $page:literal, $mark:literal;)+) => {
        $(const $name: super::page::Block = super::page::block($page, $mark);)+
        pub(super) const BLOCKS: &[super::page::Block] = &[$($name),+];
    };
}
pub(super) use blocks;

impl Block {
    pub(super) fn as_written(self) -> String {
        let mut found = configurations(self.page);
        found.retain(|text| text.contains(self.mark));
        assert_eq!(found.len(), 1, "{self:?} must name one block: {found:?}");
        found.remove(0)
    }

    /// Its text, with every rate per day.
    pub(super) fn text(self) -> String {
        per_day(self.as_written())
    }
}

/// Lengthens the period of every rate to a day.
pub(super) fn per_day(text: String) -> String {
    avoid_midnight(120);
    let lengthen = |text: String, period: &&str| text.replace(period, "r/d");
    ["r/s", "r/m", "r/h"].iter().fold(text, lengthen)
}

/// A file of `examples` that a guide shows or links to.
pub(super) fn example(path: &str) -> String {
    std::fs::read_to_string(source_root().join("examples").join(path)).unwrap()
}

pub(super) fn names() -> Vec<String> {
    let guides = std::fs::read_dir(source_root().join("docs/guides")).unwrap();
    let names = guides.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names = names.filter_map(|name| Some(name.strip_suffix(".md")?.to_owned()));
    let others = REFERENCE.into_iter().chain(["README"]);
    names.chain(others.map(str::to_owned)).collect()
}

/// A page's fenced blocks, except for syntax. Commands and Rust have tests of their own.
pub(super) fn configurations(page: &str) -> Vec<String> {
    let path = match page {
        "README" => "README.md".to_owned(),
        page if REFERENCE.contains(&page) => format!("docs/{page}.md"),
        guide => format!("docs/guides/{guide}.md"),
    };
    let text = std::fs::read_to_string(source_root().join(path)).unwrap();
    let fenced = text.split("```").skip(1).step_by(2);
    let fenced = fenced.map(|block| block.split_once('\n').unwrap());
    let is_command = |text: &str| text.starts_with("cargo ") || text.starts_with("$ ");
    fenced
        .filter(|(language, text)| !["sh", "rust"].contains(language) && !is_command(text))
        .filter(|(_, text)| !text.starts_with("Syntax:"))
        .map(|(_, text)| text.to_owned())
        .collect()
}
