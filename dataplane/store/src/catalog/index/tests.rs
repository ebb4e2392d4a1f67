use super::*;

fn entry(number: u8, kind: FileKind) -> IndexEntry {
    let record = FileRecord { kind, volume: number, size_bytes: 1, stored_bytes: 1, last_used: 0 };
    IndexEntry { id: BlobId::of(&[number]), record, contents: Vec::new() }
}

#[test]
fn the_number_of_packs_follows_every_change() -> Result<(), StoreError> {
    let pack = |number| entry(number, FileKind::Pack);
    let loose = |number| entry(number, FileKind::Loose);
    let dir = tempfile::tempdir().expect("free space");
    let index = Index::open(dir.path())?;
    index.add(&[pack(1), pack(1), pack(2), pack(3), loose(4), loose(5)], &[])?;
    assert_eq!(index.count()?, (5, 3));
    index.add(&[pack(1), pack(4)], &[])?;
    assert_eq!(index.count()?, (5, 4));
    index.remove(&[pack(1), pack(1), pack(9)])?;
    assert_eq!(index.count()?, (4, 3));
    index.remove_volume(2)?;
    assert_eq!(index.count()?, (3, 2));
    index.replace(&[pack(6), loose(7), loose(8)], &[])?;
    assert_eq!(index.count()?, (3, 1));
    drop(index);
    assert_eq!(Index::open(dir.path())?.count()?, (3, 1));
    Ok(())
}
