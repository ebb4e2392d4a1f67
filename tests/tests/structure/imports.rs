//! Finds import cycles between sibling modules. An import by a submodule counts for its ancestors.

use std::collections::{BTreeMap, BTreeSet};

use crate::modules::{Crate, ItemPath};

/// For each module, the siblings that it imports and the items that it uses from them.
type Graph = BTreeMap<ItemPath, BTreeMap<ItemPath, BTreeSet<String>>>;

/// Describes each group of siblings that import each other, with the imports within the group.
pub fn cycles(code: &Crate) -> Vec<String> {
    let graph = sibling_graph(code);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (module, imports) in &graph {
        let mut group = reachable(&graph, module);
        group.retain(|other| reachable(&graph, other).contains(module));
        for (sibling, items) in imports.iter().filter(|(sibling, _)| group.contains(sibling)) {
            let import = format!("{} -> {} {items:?}", module.join("::"), sibling.last().unwrap());
            groups.entry(group.clone()).or_default().push(import);
        }
    }
    groups.into_values().map(|imports| format!("cycle: {}", imports.join("; "))).collect()
}

fn sibling_graph(code: &Crate) -> Graph {
    let mut graph = Graph::new();
    for (source, module) in &code.modules {
        for target in module.references.iter().filter_map(|path| code.resolve(source, path)) {
            let Some(level) = source.iter().zip(&target).position(|(a, b)| a != b) else { continue };
            if code.modules.contains_key(&target[..=level]) {
                let imports = graph.entry(source[..=level].to_vec()).or_default();
                imports.entry(target[..=level].to_vec()).or_default().extend(target.last().cloned());
            }
        }
    }
    graph
}

fn reachable<'a>(graph: &'a Graph, start: &'a ItemPath) -> BTreeSet<&'a ItemPath> {
    let mut visited = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        pending.extend(
            graph.get(module).into_iter().flat_map(BTreeMap::keys).filter(|next| visited.insert(*next)),
        );
    }
    visited
}
