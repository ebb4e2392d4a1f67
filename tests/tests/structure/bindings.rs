//! A statement such as `let (a, b) = (x, y);` makes its reader pair names and values by position. It is only allowed
//! if a later value uses an earlier name, as in a swap. The check reads tokens, so it also sees the inside of macros.

use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Expr, Pat, Stmt};

fn rust_files(path: &Path, files: &mut Vec<PathBuf>) {
    match path.read_dir() {
        Ok(entries) => entries.for_each(|entry| rust_files(&entry.unwrap().path(), files)),
        Err(_) => {
            files.extend(path.extension().is_some_and(|extension| extension == "rs").then(|| path.into()))
        }
    }
}

/// The names that patterns bind.
#[derive(Default)]
struct Names(Vec<String>);

impl Visit<'_> for Names {
    fn visit_pat_ident(&mut self, pattern: &syn::PatIdent) {
        self.0.push(pattern.ident.to_string());
        visit::visit_pat_ident(self, pattern);
    }
}

/// Looks for one of the names in an expression.
struct Search<'a> {
    names: &'a [String],
    is_found: bool,
}

impl Visit<'_> for Search<'_> {
    fn visit_expr_path(&mut self, path: &syn::ExprPath) {
        self.is_found |= self.names.iter().any(|name| path.path.is_ident(name));
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        let text = call.tokens.to_string();
        let mut words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        self.is_found |= words.any(|word| self.names.iter().any(|name| name == word));
    }
}

/// Returns whether a statement binds a tuple of values that do not depend on its names.
fn can_be_split(statement: &Stmt) -> bool {
    let Stmt::Local(syn::Local { pat, init: Some(init), .. }) = statement else { return false };
    let pattern = if let Pat::Type(typed) = pat { &typed.pat } else { pat };
    let (Pat::Tuple(patterns), Expr::Tuple(values), None) = (pattern, &*init.expr, &init.diverge) else {
        return false;
    };
    let mut names = Names::default();
    patterns.elems.iter().zip(&values.elems).all(|(pattern, value)| {
        let mut search = Search { names: &names.0, is_found: false };
        search.visit_expr(value);
        let is_independent = !search.is_found;
        names.visit_pat(pattern);
        is_independent
    })
}

fn tuple_bindings(tokens: TokenStream, found: &mut Vec<String>) {
    let tokens = Vec::from_iter(tokens);
    for start in 0..tokens.len() {
        match &tokens[start..] {
            [TokenTree::Group(group), ..] => tuple_bindings(group.stream(), found),
            rest @ [TokenTree::Ident(word), TokenTree::Group(pattern), ..]
                if word == "let" && pattern.delimiter() == Delimiter::Parenthesis =>
            {
                let is_end =
                    |token: &TokenTree| matches!(token, TokenTree::Punct(mark) if mark.as_char() == ';');
                let statement = TokenStream::from_iter(rest.split_inclusive(is_end).next().unwrap().to_vec());
                if syn::parse2(statement.clone()).is_ok_and(|parsed| can_be_split(&parsed)) {
                    found.push(statement.to_string());
                }
            }
            _ => {}
        }
    }
}

fn violations(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    // Most files need no parsing.
    let has_tuple =
        |rest: &str| rest.split_once('=').is_some_and(|(_, value)| value.trim_start().starts_with('('));
    if source.split("let (").skip(1).any(has_tuple) {
        tuple_bindings(source.parse().unwrap(), &mut found);
    }
    found
}

#[test]
fn unrelated_values_are_bound_separately() {
    let mut files = Vec::new();
    for folder in ["benches", "config", "control", "dataplane", "simd", "tests"] {
        rust_files(&Path::new("..").join(folder), &mut files);
    }
    assert!(files.len() > 1000, "files are missing");
    let mut report = String::new();
    for file in files {
        for statement in violations(&fs::read_to_string(&file).unwrap()) {
            report += &format!("\n{}: {statement}", file.display());
        }
    }
    assert!(report.is_empty(), "write one `let` for each value:{report}");
}

#[test]
fn only_tuples_that_can_be_split_are_found() {
    for source in [
        "let (a, mut b) = (1, f(2, 3));",
        "let (a, b): (u8, _) =\n(x.b, x.a);",
        "fn f() { select! { x = y => { let (a, b) = (b, 2); } } }",
    ] {
        assert_eq!(violations(source).len(), 1, "{source}");
    }
    for source in [
        "let (a, b) = (b, a);",
        "let (a, b) = (1, format!(\"{a}\"));",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "let (a, b) = (0..9).partition(f);",
        "if let (1, b) = (x, y) { f(b); }",
    ] {
        assert!(violations(source).is_empty(), "{source}");
    }
}
