//! Parses the modules of a crate, without its test code, and resolves paths to their definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};

/// The segments of a Rust path. Resolved paths start at the crate's root.
pub type ItemPath = Vec<String>;

#[derive(Default)]
pub struct Module {
    pub file: PathBuf,
    /// All paths in imports, types, expressions and macro calls.
    pub references: BTreeSet<ItemPath>,
    /// The types of inherent `impl` blocks.
    pub implemented_types: Vec<ItemPath>,
    definitions: BTreeSet<String>,
    imports: BTreeMap<String, ItemPath>,
    glob_imports: Vec<ItemPath>,
}

#[derive(Default)]
pub struct Crate {
    pub modules: BTreeMap<ItemPath, Module>,
}

impl Crate {
    pub fn read(folder: &Path) -> Self {
        let mut code = Self::default();
        let (file, items) = parse_first(folder, ["lib.rs", "main.rs"]);
        code.add_module(Vec::new(), folder, file, &items);
        code
    }

    fn add_module(&mut self, path: ItemPath, folder: &Path, file: PathBuf, items: &[syn::Item]) {
        let mut module = Module { file, ..Module::default() };
        for item in items {
            let (attributes, name) = attributes_and_name(item);
            if attributes.iter().any(is_cfg_test) {
                continue;
            }
            module.definitions.extend(name.map(ToString::to_string));
            let syn::Item::Mod(child) = item else {
                module.visit_item(item);
                continue;
            };
            let name = child.ident.to_string();
            let child_path = join(&path, &name);
            let child_folder = folder.join(&name);
            if let Some((_, items)) = &child.content {
                self.add_module(child_path, &child_folder, module.file.clone(), items);
            } else {
                let (file, items) = parse_first(folder, [&format!("{name}.rs"), &format!("{name}/mod.rs")]);
                self.add_module(child_path, &child_folder, file, &items);
            }
        }
        self.modules.insert(path, module);
    }

    /// Resolves a path that is written in `module`. Returns `None` for items of other crates.
    pub fn resolve(&self, module: &[String], path: &[String]) -> Option<ItemPath> {
        self.resolve_within(module, path, 6)
    }

    /// `depth` limits the number of re-exports, because glob imports can refer to each other.
    fn resolve_within(&self, module: &[String], path: &[String], depth: u8) -> Option<ItemPath> {
        let mut current = module.to_vec();
        for segment in path {
            match segment.as_str() {
                "crate" => current.clear(),
                "super" => drop(current.pop()),
                "self" => {}
                _ if !self.modules.contains_key(&current) => break,
                name => match self.look_up(&current, name, depth) {
                    Some(found) => current = found,
                    None if current == module => return None,
                    // A macro defines the item, or the module re-exports it from another crate.
                    None => return Some(join(&current, name)),
                },
            }
        }
        Some(current)
    }

    fn look_up(&self, path: &[String], name: &str, depth: u8) -> Option<ItemPath> {
        let module = self.modules.get(path)?;
        if module.definitions.contains(name) {
            return Some(join(path, name));
        }
        let depth = depth.checked_sub(1)?;
        if let Some(import) = module.imports.get(name) {
            return self.resolve_within(path, import, depth);
        }
        let mut globs = module.glob_imports.iter().filter(|glob| glob[0] != name);
        globs.find_map(|glob| self.look_up(&self.resolve_within(path, glob, depth)?, name, depth))
    }
}

impl Module {
    fn add_imports(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let (item, alias) = match tree {
            syn::UseTree::Path(path) => return self.add_imports(&join(prefix, &path.ident), &path.tree),
            syn::UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_imports(prefix, tree));
            }
            syn::UseTree::Glob(_) => {
                self.references.insert(prefix.to_vec());
                return self.glob_imports.push(prefix.to_vec());
            }
            syn::UseTree::Name(name) if name.ident == "self" => {
                (&name.ident, prefix[prefix.len() - 1].clone())
            }
            syn::UseTree::Name(name) => (&name.ident, name.ident.to_string()),
            syn::UseTree::Rename(rename) => (&rename.ident, rename.rename.to_string()),
        };
        self.references.insert(join(prefix, item));
        self.imports.insert(alias, join(prefix, item));
    }

    /// Records the paths in the arguments of a macro, which `syn` does not parse.
    fn add_macro_paths(&mut self, tokens: TokenStream) {
        let mut paths = vec![Vec::new()];
        let mut colons = 0;
        for token in tokens {
            match token {
                TokenTree::Punct(punct) if punct.as_char() == ':' => {
                    colons += 1;
                    continue;
                }
                TokenTree::Ident(name) if colons == 2 => paths.last_mut().unwrap().push(name.to_string()),
                TokenTree::Ident(name) => paths.push(vec![name.to_string()]),
                TokenTree::Group(group) => self.add_macro_paths(group.stream()),
                _ => {}
            }
            colons = 0;
        }
        self.references.extend(paths.into_iter().filter(|path| path.len() > 1));
    }
}

impl Visit<'_> for Module {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_imports(&[], &item.tree);
    }

    fn visit_item_impl(&mut self, item: &syn::ItemImpl) {
        if let (None, syn::Type::Path(implemented)) = (&item.trait_, &*item.self_ty) {
            self.implemented_types.push(segments(&implemented.path));
        }
        visit::visit_item_impl(self, item);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments = segments(path);
        // A single lower-case name is usually a variable, which may have the name of a module.
        if segments.len() > 1 || segments[0].starts_with(char::is_uppercase) {
            self.references.insert(segments);
        }
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.visit_path(&call.path);
        self.add_macro_paths(call.tokens.clone());
    }
}

fn parse_first(folder: &Path, names: [&str; 2]) -> (PathBuf, Vec<syn::Item>) {
    let file = names.iter().map(|name| folder.join(name)).find(|file| file.is_file());
    let file = file.unwrap_or_else(|| panic!("{} has none of {names:?}", folder.display()));
    let parsed = syn::parse_file(&std::fs::read_to_string(&file).unwrap());
    let items = parsed.unwrap_or_else(|error| panic!("{}: {error}", file.display())).items;
    (file, items)
}

fn attributes_and_name(item: &syn::Item) -> (&[syn::Attribute], Option<&syn::Ident>) {
    match item {
        syn::Item::Const(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        syn::Item::Mod(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Static(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Type(item) => (&item.attrs, Some(&item.ident)),
        syn::Item::Impl(item) => (&item.attrs, None),
        syn::Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

fn is_cfg_test(attribute: &syn::Attribute) -> bool {
    let syn::Meta::List(list) = &attribute.meta else { return false };
    let condition = list.tokens.to_string().replace(' ', "");
    list.path.is_ident("cfg")
        && (["test", r#"any(test,feature="testing")"#].contains(&&*condition)
            || condition.starts_with("all(test,"))
}

fn segments(path: &syn::Path) -> ItemPath {
    path.segments.iter().map(|segment| segment.ident.to_string()).collect()
}

fn join(path: &[String], name: impl ToString) -> ItemPath {
    [path, &[name.to_string()]].concat()
}
