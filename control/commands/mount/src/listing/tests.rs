//! Tests of inode numbering, lookups and permissions.

use std::collections::BTreeMap;

use velo_object::BlobId;

use super::*;

/// Content by path. `None` is an empty directory.
type Files = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The tree of these files and its packs' bytes. Contents that end with `>` are links.
fn tree(files: &Files) -> (Tree<Vec<u8>>, Vec<Vec<u8>>) {
    let mut builder = TreeBuilder::new();
    let mut sorted: Vec<_> = files.iter().collect();
    sorted.sort_by(|a, b| velo_object::path_order(a.0, b.0));
    let mut packs = Vec::new();
    let mut open = Vec::new();
    let mut step = |step: PackStep<'_>| -> Result<(), ()> {
        match step {
            PackStep::Append(bytes) => open.extend_from_slice(bytes),
            PackStep::Close(_) => packs.push(std::mem::take(&mut open)),
        }
        Ok(())
    };
    let mut small = PackBuilder::new();
    for (path, content) in sorted {
        let Some(content) = content else {
            builder.directory(path, 0).expect("a path");
            continue;
        };
        let id = BlobId::of(content);
        let kind = if content.ends_with(b">") { EntryKind::Symlink } else { EntryKind::File };
        let sized = SizedBlob { blob: id, size_bytes: content.len() as u64 };
        builder.content(path, kind, sized, 7).expect("a path");
        if sized.size_bytes <= velo_object::PACKED_FILE_BYTES {
            small.push(id, content, &mut step).expect("packed");
        }
    }
    small.finish(&mut step).expect("packed");
    let sized: Vec<SizedBlob> = packs
        .iter()
        .map(|pack| SizedBlob { blob: BlobId::of(pack), size_bytes: pack.len() as u64 })
        .collect();
    (builder.finish(&sized).expect("a tree"), packs)
}

fn listing(files: &Files) -> Listing {
    Listing::new(tree(files).0, 0o022, Readers::Everybody)
}

/// Collects all files by walking the listing from the root.
fn walk(listing: &Listing, packs: &[Vec<u8>]) -> Files {
    let mut found = Files::new();
    let mut stack = vec![(ROOT, Vec::new())];
    while let Some((directory, path)) = stack.pop() {
        // Resume after each entry, as the kernel may do.
        let mut from = 0;
        let mut count = 0;
        while let Some(child) = listing.children(directory, from).next() {
            from = child.next;
            count += 1;
            let mut path: Vec<u8> = path.clone();
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(child.name);
            assert_eq!(listing.lookup(directory, child.name), Some(child.inode));
            assert_eq!(listing.parent(child.inode), directory, "{path:?}");
            assert_eq!(listing.path(child.inode), path);
            let attributes = listing.attributes(child.inode).expect("an inode");
            assert_eq!((attributes.inode, attributes.kind), (child.inode, child.kind));
            if child.kind == Kind::Directory {
                stack.push((child.inode, path));
                assert_eq!(listing.content(child.inode), None);
                continue;
            }
            let content = match listing.content(child.inode).expect("a content") {
                Content::Standalone(sized) => vec![b'x'; sized.size_bytes as usize],
                Content::Packed { pack, offset_bytes, content } => {
                    let pack = packs.iter().find(|bytes| BlobId::of(bytes) == pack.blob).expect("a pack");
                    let bytes = &pack[offset_bytes as usize..][..content.size_bytes as usize];
                    assert_eq!(BlobId::of(bytes), content.blob);
                    bytes.to_vec()
                }
            };
            assert_eq!(attributes.size_bytes, content.len() as u64);
            found.insert(path, Some(content));
        }
        if count == 0 && directory != ROOT {
            found.insert(path, None);
        }
    }
    found
}

fn files(entries: &[(&str, Option<&str>)]) -> Files {
    let owned = |(path, content): &(&str, Option<&str>)| {
        (path.as_bytes().to_vec(), content.map(|content| content.as_bytes().to_vec()))
    };
    entries.iter().map(owned).collect()
}

#[test]
fn a_listing_shows_what_the_tree_holds() {
    // `a-b` and `a.b` sort between `a` and `ab`, but after the descendants of `a`.
    let files = files(&[
        ("a/b/c/deep", Some("1")),
        ("a/b.txt", Some("2")),
        ("a/empty", None),
        ("a-b", Some("1")),
        ("a.b/file", Some("")),
        ("ab", Some("../target>")),
        ("z/z/z/z", Some("2")),
    ]);
    let (tree, packs) = tree(&files);
    let listing = Listing::new(tree, 0o022, Readers::Everybody);
    assert_eq!(walk(&listing, &packs), files);
    // Top, a, a/b, a/b/c, a.b, z, z/z, z/z/z.
    assert_eq!(listing.len(), 7 + 8);
    let directory = |path: &[u8]| {
        let inode = path.split(|byte| *byte == b'/').try_fold(ROOT, |at, name| listing.lookup(at, name));
        listing.attributes(inode.expect("a directory")).expect("an inode")
    };
    assert_eq!(listing.attributes(ROOT).expect("the top").links, 5, "2 plus the subdirectories");
    assert_eq!((directory(b"a").links, directory(b"a/empty").links), (4, 2));
    assert_eq!((directory(b"a").mode, directory(b"a-b").mode, directory(b"ab").mode), (0o755, 0o644, 0o777));
}

#[test]
fn missing_entries_are_not_found() {
    let listing = listing(&files(&[("a/b", Some("1")), ("ab", Some("2"))]));
    let a = listing.lookup(ROOT, b"a").expect("a directory");
    for (parent, name) in [(ROOT, &b"b"[..]), (ROOT, b""), (a, b"a"), (a, b""), (ROOT, b"abc"), (99, b"a")] {
        assert_eq!(listing.lookup(parent, name), None, "{parent} {name:?}");
    }
    let file = listing.lookup(ROOT, b"ab").expect("a file");
    assert_eq!((listing.lookup(file, b"x"), listing.children(file, 0).count()), (None, 0));
    assert_eq!((listing.attributes(0), listing.attributes(99), listing.content(99)), (None, None, None));
    assert_eq!(listing.children(ROOT, 99).count(), 0, "offset past the end");
}

#[test]
fn an_empty_tree_has_only_a_root() {
    let listing = listing(&Files::new());
    assert_eq!((listing.len(), listing.children(ROOT, 0).count()), (1, 0));
    assert_eq!(listing.attributes(ROOT).map(|top| (top.mode, top.links)), Some((0o755, 2)));
    assert_eq!(listing.lookup(ROOT, b"a"), None);
}

#[test]
fn a_single_file_is_read_from_its_own_blob() {
    for size_bytes in [0, 5, velo_object::PACKED_FILE_BYTES, 5 << 20] {
        let content = SizedBlob { blob: BlobId::of(&size_bytes.to_le_bytes()), size_bytes };
        let listing = Listing::of_file(b"disk.img", content, 0o022, Readers::Group).expect("a name");
        let inode = listing.lookup(ROOT, b"disk.img").expect("the file");
        assert_eq!(listing.content(inode), Some(Content::Standalone(content)));
        let attributes = listing.attributes(inode).expect("an inode");
        assert_eq!((attributes.size_bytes, attributes.mode), (size_bytes, 0o640));
        assert_eq!(listing.children(ROOT, 0).count(), 1);
    }
    let content = SizedBlob { blob: BlobId::of(b"x"), size_bytes: 1 };
    assert!(Listing::of_file(b"..", content, 0, Readers::Everybody).is_err());
}

#[test]
fn a_directory_gets_the_widest_permissions_of_its_files() {
    let mut builder = TreeBuilder::new();
    let sized = |name: &str| SizedBlob { blob: BlobId::of(name.as_bytes()), size_bytes: 1 << 20 };
    for (path, readers) in [
        ("closed/own/a", Readers::Owner),
        ("closed/group", Readers::Group),
        ("open/own/a", Readers::Owner),
        ("open/b", Readers::Everybody),
    ] {
        builder.content(path.as_bytes(), EntryKind::File, sized(path), 0).expect("a path");
        builder.readable_by(readers);
    }
    let tree = builder.finish(&[]).expect("a tree");
    let listing = Listing::new(tree, 0o022, Readers::Group);
    let mode = |path: &str| {
        let inode = path.split('/').try_fold(ROOT, |at, name| listing.lookup(at, name.as_bytes()));
        listing.attributes(inode.expect("an entry")).expect("an inode").mode
    };
    assert_eq!((mode("closed"), mode("closed/own"), mode("closed/group")), (0o750, 0o700, 0o640));
    assert_eq!((mode("open"), mode("open/own"), mode("open/own/a")), (0o755, 0o700, 0o600));
    assert_eq!(listing.attributes(ROOT).map(|top| top.mode), Some(0o750), "`readers` limits the root");
}

#[test]
fn random_trees_round_trip() {
    // A fixed-seed generator keeps the test deterministic.
    let mut state = 7u64;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let names = ["a", "b", "a.b", "a-", "ab", "\u{e4}", "~"];
    for _ in 0..300 {
        let mut files = Files::new();
        for _ in 0..random(30) {
            let depth = 1 + random(4);
            let parts: Vec<&str> = (0..depth).map(|_| names[random(7) as usize]).collect();
            let path = parts.join("/").into_bytes();
            let under = |a: &[u8], b: &[u8]| a.starts_with(b) && a.get(b.len()) == Some(&b'/');
            if files.keys().any(|other| under(other, &path) || under(&path, other)) {
                continue;
            }
            let content = match random(4) {
                0 => None,
                1 => Some(b"target>".to_vec()),
                _ => Some(vec![b'x'; random(5) as usize]),
            };
            files.insert(path, content);
        }
        let (tree, packs) = tree(&files);
        assert_eq!(walk(&Listing::new(tree, 0, Readers::Everybody), &packs), files);
    }
}
