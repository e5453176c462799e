//! Rule: files and functions have a maximum length.

use std::collections::BTreeMap;

use anyhow::Result;
use syn::spanned::Spanned;
use syn::visit::Visit;

use super::source::SourceFile;
use super::{Violation, parse_rust};

const MAX_FILE_LINES: usize = 800;
const MAX_FUNCTION_LINES: usize = 70;

/// Number of lines by name: `path::Type::function`.
type LineCounts = BTreeMap<String, usize>;

pub fn check(source: &SourceFile) -> Result<Vec<Violation>> {
    if !source.is_rust() {
        return Ok(Vec::new());
    }
    let mut functions = LineCounts::new();
    let mut walk = FunctionSizes {
        scope: vec![source.path.clone()],
        lines: &mut functions,
    };
    walk.visit_file(&parse_rust(source)?);
    let file = (source.path.clone(), source.text.lines().count());
    let file = (file.1 > MAX_FILE_LINES).then(|| violation(file.0, file.1, "lines", MAX_FILE_LINES));
    let long = functions.into_iter().filter(|(_, lines)| *lines > MAX_FUNCTION_LINES);
    let long = long.map(|(name, lines)| violation(name, lines, "lines in a function", MAX_FUNCTION_LINES));
    Ok(file.into_iter().chain(long).collect())
}

fn violation(place: String, lines: usize, what: &str, most: usize) -> Violation {
    Violation {
        rule: "sizes",
        place,
        problem: format!("{lines} {what}, {most} at most: split it"),
    }
}

/// Finds every function with a body and counts its lines, from `fn` to the closing brace.
struct FunctionSizes<'a> {
    scope: Vec<String>,
    lines: &'a mut LineCounts,
}

impl FunctionSizes<'_> {
    fn record(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let lines = body.span().end().line + 1 - signature.fn_token.span().start().line;
        let name = format!("{}::{}", self.scope.join("::"), signature.ident);
        // Two functions with the same name have different cfgs. The longer one counts.
        let longest = self.lines.entry(name).or_default();
        *longest = lines.max(*longest);
    }

    fn with_scope(&mut self, name: String, visit: impl FnOnce(&mut Self)) {
        self.scope.push(name);
        visit(self);
        self.scope.pop();
    }
}

impl<'ast> Visit<'ast> for FunctionSizes<'_> {
    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        self.record(&function.sig, &function.block);
        let name = function.sig.ident.to_string();
        self.with_scope(name, |walk| syn::visit::visit_item_fn(walk, function));
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        self.record(&function.sig, &function.block);
        let name = function.sig.ident.to_string();
        self.with_scope(name, |walk| syn::visit::visit_impl_item_fn(walk, function));
    }

    fn visit_trait_item_fn(&mut self, function: &'ast syn::TraitItemFn) {
        if let Some(body) = &function.default {
            self.record(&function.sig, body);
        }
        let name = function.sig.ident.to_string();
        self.with_scope(name, |walk| syn::visit::visit_trait_item_fn(walk, function));
    }

    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        let name = module.ident.to_string();
        self.with_scope(name, |walk| syn::visit::visit_item_mod(walk, module));
    }

    fn visit_item_trait(&mut self, item: &'ast syn::ItemTrait) {
        let name = item.ident.to_string();
        self.with_scope(name, |walk| syn::visit::visit_item_trait(walk, item));
    }

    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        let name = match &*item.self_ty {
            syn::Type::Path(path) => path.path.segments.last().map(|segment| segment.ident.to_string()),
            _ => None,
        };
        self.with_scope(name.unwrap_or_else(|| "impl".to_owned()), |walk| {
            syn::visit::visit_item_impl(walk, item);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(path: &str, text: String) -> Vec<String> {
        let source = SourceFile {
            path: path.to_owned(),
            text,
        };
        check(&source).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_file_that_is_too_long_is_named() {
        let found = problems("big.rs", "//\n".repeat(801));
        assert_eq!(found, ["big.rs: sizes: 801 lines, 800 at most: split it"]);
        assert!(problems("fine.rs", "//\n".repeat(800)).is_empty());
    }

    #[test]
    fn a_long_function_is_caught_by_its_full_name() {
        let method_of = |lines: usize| {
            let body = "    let _ = 1;\n".repeat(lines - 2);
            format!("impl Thing {{\n/// Does.\nfn act() {{\n{body}}}\n}}\n")
        };
        let found = problems("a.rs", method_of(71));
        assert_eq!(
            found,
            ["a.rs::Thing::act: sizes: 71 lines in a function, 70 at most: split it"]
        );
        assert!(problems("a.rs", method_of(70)).is_empty());
    }
}
