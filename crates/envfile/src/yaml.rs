//! Reads YAML and JSON into a tree in which every value knows its file and line. Aliases and merge keys (`<<`) are
//! resolved, and `!file` is replaced by the text of the file.
//!
//! Must never: copy or nest values without a limit, because files come from others, too.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use plasmavmc_json::{Node, describe_value};
use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

/// Far more than any file needs that describes VMs.
const MAX_DEPTH: usize = 50;
/// The memory that a file may unfold to, through aliases, templates and `count`.
pub(crate) const MAX_BYTES: usize = 32 << 20;
const VALUE_BYTES: usize = 160;
pub(crate) const TOO_LARGE: &str = "the file is too large or too deeply nested";
/// The longest text that can be a number.
const MAX_NUMBER_LEN: usize = 40;

/// Where something is written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceLocation {
    pub file: Arc<str>,
    pub line: usize,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// What is wrong with a file, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceError {
    pub at: SourceLocation,
    /// The path of the field. Empty: it is about the whole file.
    pub field: String,
    pub problem: String,
}

impl fmt::Display for SourceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = if self.field.is_empty() { "" } else { " " };
        write!(f, "{}: {}{space}{}", self.at, self.field, self.problem)
    }
}

#[derive(Debug, Clone)]
pub struct YamlTree {
    pub at: SourceLocation,
    pub value: TreeValue,
}

#[derive(Debug, Clone)]
pub enum TreeValue {
    /// A text, a number, true, false or nothing.
    Leaf(Node),
    List(Vec<YamlTree>),
    Map(Vec<TreeEntry>),
}

#[derive(Debug, Clone)]
pub struct TreeEntry {
    pub name: String,
    pub at: SourceLocation,
    pub tree: YamlTree,
}

impl YamlTree {
    pub fn is_null(&self) -> bool {
        matches!(self.value, TreeValue::Leaf(Node::Null))
    }

    /// Whether the value is equivalent to omitting the field.
    pub fn is_empty(&self) -> bool {
        match &self.value {
            TreeValue::Leaf(Node::String(text)) => text.is_empty(),
            TreeValue::Leaf(node) => matches!(node, Node::Null) || node.as_u64() == Some(0),
            TreeValue::List(items) => items.is_empty(),
            TreeValue::Map(entries) => entries.is_empty(),
        }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            TreeValue::Leaf(Node::String(text)) => Some(text),
            _ => None,
        }
    }

    /// Empty unless this is a group.
    pub fn entries(&self) -> &[TreeEntry] {
        match &self.value {
            TreeValue::Map(entries) => entries,
            _ => &[],
        }
    }

    /// The value of a field, if this is a group that has it.
    pub fn get(&self, name: &str) -> Option<&YamlTree> {
        Some(&self.entries().iter().find(|entry| entry.name == name)?.tree)
    }

    /// Describes the value for error messages.
    pub fn describe_type(&self) -> String {
        match &self.value {
            TreeValue::Leaf(node) => describe_value(node),
            TreeValue::List(_) => "a list".to_owned(),
            TreeValue::Map(_) => "a group of fields".to_owned(),
        }
    }

    /// About how much memory a copy takes.
    pub(crate) fn bytes(&self) -> usize {
        let inner = match &self.value {
            TreeValue::Leaf(_) => self.text().map_or(0, str::len),
            TreeValue::List(items) => items.iter().map(YamlTree::bytes).sum(),
            TreeValue::Map(entries) => entries.iter().map(|entry| entry.name.len() + entry.tree.bytes()).sum(),
        };
        VALUE_BYTES + inner
    }

    fn depth(&self) -> usize {
        let inner = match &self.value {
            TreeValue::Leaf(_) => None,
            TreeValue::List(items) => items.iter().map(YamlTree::depth).max(),
            TreeValue::Map(entries) => entries.iter().map(|entry| entry.tree.depth()).max(),
        };
        inner.map_or(0, |depth| depth + 1)
    }
}

/// Reads all documents of a file. `included` returns the text of a file that is named with `!file`.
pub fn parse(
    file: &Arc<str>,
    text: &str,
    included: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Vec<YamlTree>, Vec<SourceError>> {
    let mut builder = TreeBuilder {
        file,
        included,
        open: Vec::new(),
        anchors: BTreeMap::new(),
        documents: Vec::new(),
        errors: Vec::new(),
        bytes: 0,
    };
    let mut parser = Parser::new_from_str(text);
    while let Some(next) = parser.next_event() {
        match next {
            Ok((event, span)) => builder.handle_event(event, span.start.line()),
            Err(error) => {
                let problem = format!("invalid YAML: {}", error.info());
                builder.add_error(error.marker().line(), problem);
                break;
            }
        }
        if builder.open.len() > MAX_DEPTH || builder.bytes > MAX_BYTES {
            let line = builder.open.last().map_or(1, |open| open.at.line);
            builder.add_error(line, TOO_LARGE);
            break;
        }
    }
    match builder.errors.is_empty() {
        true => Ok(builder.documents),
        false => Err(builder.errors),
    }
}

/// A list or group whose end has not been read yet.
struct OpenCollection {
    at: SourceLocation,
    anchor: usize,
    content: PartialCollection,
}

enum PartialCollection {
    List(Vec<YamlTree>),
    Map {
        entries: Vec<TreeEntry>,
        /// The line of each entry, by its name.
        lines: BTreeMap<String, usize>,
        /// The name whose value comes next.
        name: Option<(String, SourceLocation)>,
        /// The values of merge keys.
        merged: Vec<YamlTree>,
    },
}

struct TreeBuilder<'a> {
    file: &'a Arc<str>,
    included: &'a dyn Fn(&str) -> Result<String, String>,
    open: Vec<OpenCollection>,
    anchors: BTreeMap<usize, YamlTree>,
    documents: Vec<YamlTree>,
    errors: Vec<SourceError>,
    bytes: usize,
}

impl TreeBuilder<'_> {
    fn location(&self, line: usize) -> SourceLocation {
        SourceLocation {
            file: Arc::clone(self.file),
            line: line.max(1),
        }
    }

    fn add_error(&mut self, line: usize, problem: impl Into<String>) {
        let (at, problem) = (self.location(line), problem.into());
        self.bytes += problem.len();
        self.errors.push(SourceError {
            at,
            field: String::new(),
            problem,
        });
    }

    fn handle_event(&mut self, event: Event<'_>, line: usize) {
        self.bytes += VALUE_BYTES;
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let node = self.parse_scalar(&text, style, tag.as_deref(), line);
                let at = self.location(line);
                let value = TreeValue::Leaf(node);
                self.insert_value(YamlTree { at, value }, anchor);
            }
            Event::SequenceStart(anchor, tag) => {
                self.check_tag(tag.as_deref(), line);
                self.open_collection(line, anchor, PartialCollection::List(Vec::new()));
            }
            Event::MappingStart(anchor, tag) => {
                self.check_tag(tag.as_deref(), line);
                let content = PartialCollection::Map {
                    entries: Vec::new(),
                    lines: BTreeMap::new(),
                    name: None,
                    merged: Vec::new(),
                };
                self.open_collection(line, anchor, content);
            }
            Event::SequenceEnd | Event::MappingEnd => self.close_collection(),
            Event::Alias(anchor) => match self.anchors.get(&anchor).cloned() {
                Some(tree) if self.open.len() + tree.depth() > MAX_DEPTH => self.bytes = MAX_BYTES + 1,
                Some(tree) => {
                    self.bytes += tree.bytes();
                    self.insert_value(tree, 0);
                }
                None => self.add_error(line, "recursive alias: it is inside the value that it refers to"),
            },
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentStart(_) | Event::DocumentEnd => {}
        }
    }

    fn parse_scalar(&mut self, text: &str, style: ScalarStyle, tag: Option<&Tag>, line: usize) -> Node {
        match tag {
            Some(tag) if tag.handle == "!" && tag.suffix == "file" => match (self.included)(text) {
                Ok(content) => return Node::String(content),
                Err(problem) => self.add_error(line, problem),
            },
            Some(tag) if tag.is_yaml_core_schema() && tag.suffix == "str" => return Node::String(text.to_owned()),
            _ => self.check_tag(tag, line),
        }
        match style {
            ScalarStyle::Plain => parse_plain_scalar(text),
            _ => Node::String(text.to_owned()),
        }
    }

    fn check_tag(&mut self, tag: Option<&Tag>, line: usize) {
        if let Some(tag) = tag.filter(|tag| !tag.is_yaml_core_schema()) {
            self.add_error(line, format!("unknown tag {tag}; only !file FILE is supported"));
        }
    }

    fn open_collection(&mut self, line: usize, anchor: usize, content: PartialCollection) {
        let at = self.location(line);
        self.open.push(OpenCollection { at, anchor, content });
    }

    fn close_collection(&mut self) {
        let Some(OpenCollection { at, anchor, content }) = self.open.pop() else {
            return;
        };
        let value = match content {
            PartialCollection::List(items) => TreeValue::List(items),
            PartialCollection::Map { entries, merged, .. } => TreeValue::Map(self.apply_merge_keys(entries, merged)),
        };
        self.insert_value(YamlTree { at, value }, anchor);
    }

    /// Adds the entries of the groups that `<<` names, unless the group has its own.
    fn apply_merge_keys(&mut self, mut entries: Vec<TreeEntry>, merged: Vec<YamlTree>) -> Vec<TreeEntry> {
        let mut groups = Vec::new();
        for tree in merged {
            match tree.value {
                TreeValue::List(items) => groups.extend(items),
                _ => groups.push(tree),
            }
        }
        let mut names: BTreeSet<String> = entries.iter().map(|entry| entry.name.clone()).collect();
        for group in groups {
            let TreeValue::Map(others) = group.value else {
                self.add_error(group.at.line, "<< requires a group of fields, such as <<: *common");
                continue;
            };
            for other in others {
                if names.insert(other.name.clone()) {
                    entries.push(other);
                }
            }
        }
        entries
    }

    /// Puts a complete value where it belongs: it can be the name of the next field.
    fn insert_value(&mut self, tree: YamlTree, anchor: usize) {
        if anchor > 0 {
            self.bytes += tree.bytes();
            self.anchors.insert(anchor, tree.clone());
        }
        match self.open.last_mut().map(|open| &mut open.content) {
            None => self.documents.push(tree),
            Some(PartialCollection::List(items)) => items.push(tree),
            Some(PartialCollection::Map {
                entries,
                lines,
                name,
                merged,
            }) => match name.take() {
                None => match key_text(&tree) {
                    Some(text) => *name = Some((text, tree.at)),
                    None => {
                        *name = Some((String::new(), tree.at.clone()));
                        self.add_error(
                            tree.at.line,
                            format!("{} is not a valid field name", tree.describe_type()),
                        );
                    }
                },
                Some((name, _)) if name == "<<" => merged.push(tree),
                Some((name, at)) => match lines.get(&name) {
                    Some(first) => {
                        let problem = format!("{name} is specified twice, first on line {first}");
                        self.add_error(at.line, problem);
                    }
                    None => {
                        lines.insert(name.clone(), at.line);
                        entries.push(TreeEntry { name, at, tree });
                    }
                },
            },
        }
    }
}

fn key_text(tree: &YamlTree) -> Option<String> {
    match &tree.value {
        TreeValue::Leaf(Node::String(text)) => Some(text.clone()),
        // A name that consists of digits.
        TreeValue::Leaf(node @ (Node::Number(_) | Node::Bool(_))) => Some(describe_value(node)),
        _ => None,
    }
}

/// Text without quotes can be a number, true, false or nothing, as in every other file that this program reads.
fn parse_plain_scalar(text: &str) -> Node {
    if text.is_empty() {
        return Node::Null;
    }
    let read = match text.len() <= MAX_NUMBER_LEN {
        true => serde_yaml_ng::from_str::<Node>(text).ok(),
        false => None,
    };
    match read {
        Some(node @ (Node::Null | Node::Bool(_) | Node::Number(_))) => node,
        _ => Node::String(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(tree: &YamlTree) -> String {
        match &tree.value {
            TreeValue::Leaf(node) => format!("{}@{}", describe_value(node), tree.at.line),
            TreeValue::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
            TreeValue::Map(entries) => {
                let entries = entries
                    .iter()
                    .map(|entry| format!("{}:{}", entry.name, shown(&entry.tree)));
                format!("{{{}}}", entries.collect::<Vec<_>>().join(" "))
            }
        }
    }

    fn check(text: &str) -> String {
        let included = |name: &str| match name {
            "x.sh" => Ok("echo".to_owned()),
            _ => Err(format!("there is no {name}")),
        };
        match parse(&Arc::from("a.yaml"), text, &included) {
            Ok(documents) => documents.iter().map(shown).collect::<Vec<_>>().join(" --- "),
            Err(mistakes) => mistakes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" | "),
        }
    }

    #[test]
    fn values_know_their_lines() {
        let table = [
            ("a: 1\nb:\n- x\n- 'y'\n", "{a:1@1 b:[\"x\"@3 \"y\"@4]}"),
            ("{\n\"a\": 1,\n\"b\": {\"c\": true}\n}", "{a:1@2 b:{c:true@3}}"),
            ("a: '1'\n---\nb: !file x.sh\n", "{a:\"1\"@1} --- {b:\"echo\"@3}"),
            ("a: &x {b: 1}\nc: *x\n", "{a:{b:1@1} c:{b:1@1}}"),
            (
                "a: &x {b: 1, c: 2}\nd:\n  <<: *x\n  b: 3\n",
                "{a:{b:1@1 c:2@1} d:{b:3@4 c:2@1}}",
            ),
            ("80: on\ntrue: 10.0.0.1\n", "{80:\"on\"@1 true:\"10.0.0.1\"@2}"),
        ];
        for (text, expected) in table {
            assert_eq!(check(text), expected, "{text}");
        }
    }

    #[test]
    fn what_is_no_yaml_is_told_with_its_line() {
        let table = [
            ("a: 1\nb: [\n", "invalid YAML"),
            ("a: 1\nb: 2\na: 3\n", "a.yaml:3: a is specified twice, first on line 1"),
            ("a: 1\nb: !env HOME\n", "a.yaml:2: unknown tag !env; only !file FILE"),
            ("a: 1\nb: !file y.sh\n", "a.yaml:2: there is no y.sh"),
            (
                "a: &x 1\nb:\n  <<: *x\n",
                "<< requires a group of fields, such as <<: *common",
            ),
            ("[a]: 1\n", "a.yaml:1: a list is not a valid field name"),
        ];
        for (text, says) in table {
            let mistakes = check(text);
            assert!(mistakes.contains(says), "{text}: {mistakes}");
        }
    }

    #[test]
    fn a_file_that_unfolds_without_end_is_refused() {
        let lines = (1..30).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}, *a{0}]\n", n - 1));
        let text = format!("a0: &a0 x\n{}", lines.collect::<String>());
        let nested = format!("{}{}", "[".repeat(60), "]".repeat(60));
        let chain = (1..60).map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1));
        let chain = format!("a0: &a0 x\n{}", chain.collect::<String>());
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(30_000), ["*a"; 2000].join(","));
        for text in [text, nested, chain, long] {
            assert!(check(&text).contains("the file is too large or too deeply nested"));
        }
    }
}
