//! Deltas between GGUF files and between PyTorch files whose tensors have moved.

use std::io::{Cursor, Write as _};
use std::os::unix::fs::FileExt as _;

use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use velo_files::Version;
use velo_files::tensors::{Pairing, TensorFile, TensorIndex, encode_tensors};
use zip::write::SimpleFileOptions;

const TENSOR_BYTES: usize = 200_000;

fn version(content: &[u8]) -> Version {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(content, 0).unwrap();
    Version::open_and_hash(file, 1, &|_| true).unwrap()
}

/// Returns bf16 numbers with few different exponents.
fn tensor(seed: u64, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut data);
    data.iter_mut().skip(1).step_by(2).for_each(|high| *high = *high & 0x83 | 0x3c);
    data
}

fn gguf(template: &str, tensors: &[(&str, &[u8])]) -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    let word = |value: u32| value.to_le_bytes().to_vec();
    let long = |value: usize| (value as u64).to_le_bytes().to_vec();
    let mut parts = vec![b"GGUF".to_vec(), word(3), long(tensors.len()), long(3)];
    parts.extend([
        text("general.alignment"),
        word(4),
        word(64),
        text("tokenizer.chat_template"),
        word(8),
        text(template),
    ]);
    parts.extend([
        text("nested"),
        word(9),
        word(9),
        long(2),
        word(8),
        long(1),
        text("a"),
        word(6),
        long(2),
        long(0),
    ]);
    let mut data = Vec::new();
    for (name, bytes) in tensors {
        parts.extend([text(name), word(1), long(bytes.len() / 2), word(30), long(data.len())]);
        data.extend_from_slice(bytes);
        data.resize(data.len().next_multiple_of(64), 0);
    }
    let mut file = parts.concat();
    file.resize(file.len().next_multiple_of(64), 0);
    [file, data].concat()
}

fn pytorch(stem: &str, storages: &[&[u8]]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let members = storages.iter().enumerate().map(|(key, bytes)| (format!("data/{key}"), *bytes));
    for (name, bytes) in [("data.pkl".to_owned(), &b"never read"[..])].into_iter().chain(members) {
        archive.start_file(format!("{stem}/{name}"), SimpleFileOptions::default()).unwrap();
        archive.write_all(bytes).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

/// Returns the size of the delta, after checking its result.
fn delta_bytes(base: &[u8], new: &[u8]) -> Option<u64> {
    let old = version(base);
    let target = version(new);
    let mut delta = tempfile::tempfile().unwrap();
    let read = |version| TensorFile::read(version).unwrap();
    let pairing = Pairing::new(&read(&target)?, &[&TensorIndex::new(vec![read(&old)?.into()])])?;
    let size_bytes = encode_tensors(&target, &pairing, &[old], 1, &mut delta, &|_| true).unwrap();
    let mut built = version(base);
    let result = tempfile::tempfile().unwrap();
    built.push_delta(delta, 0, size_bytes).unwrap();
    built.write(&result, 1, &|_| true).unwrap();
    let mut bytes = vec![0; new.len()];
    result.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes == new);
    Some(size_bytes)
}

#[test]
fn gguf_tensors_are_found_after_a_new_template_and_in_another_order() {
    let [a, b] = [1, 2].map(|seed| tensor(seed, TENSOR_BYTES + 2));
    let old = gguf("short", &[("a", &a), ("b", &b)]);
    assert!(delta_bytes(&old, &gguf(&"long ".repeat(99), &[("b", &b), ("a", &a)])).unwrap() < 2000);
}

#[test]
fn pytorch_storages_are_found_after_a_rename_an_insertion_and_training() {
    let [a, b, c, added] = [1, 2, 3, 4].map(|seed| tensor(seed, TENSOR_BYTES));
    let zeros = vec![0; TENSOR_BYTES];
    let old = pytorch("step-9", &[&zeros, &a, &b, &zeros, &c]);
    assert!(delta_bytes(&old, &pytorch("step-10", &[&zeros, &a, &b, &zeros, &c])).unwrap() < 2000);
    let moved = pytorch("model", &[&c, &added, &zeros, &a, &b]);
    assert!(delta_bytes(&old, &moved).unwrap() < TENSOR_BYTES as u64);
    let [a, b, c] = [a, b, c].map(|mut tensor| {
        tensor.iter_mut().step_by(20).for_each(|low| *low ^= 1);
        tensor
    });
    let trained = pytorch("step-10", &[&zeros, &a, &b, &zeros, &c]);
    assert!(delta_bytes(&old, &trained).unwrap() < TENSOR_BYTES as u64 / 2);
    let trained_and_moved = pytorch("step-10", &[&added, &c, &zeros, &b, &a]);
    assert!(delta_bytes(&old, &trained_and_moved).unwrap() < TENSOR_BYTES as u64 * 3 / 2);
}

#[test]
fn any_damaged_header_gives_a_correct_delta_or_none() {
    let data = tensor(1, 64);
    let mut random = SmallRng::seed_from_u64(3);
    for valid in [gguf("t", &[("a", &data), ("b", &data)]), pytorch("m", &[&data, &data])] {
        let mut deltas = 0;
        for _ in 0..500 {
            let mut other = valid.clone();
            other[random.random_range(0..valid.len())] = [0, 1, 9, 0x80, 0xff][random.random_range(0..5)];
            other.truncate(random.random_range(0..8 * valid.len()));
            let (base, new) = if random.random() { (&valid, &other) } else { (&other, &valid) };
            deltas += u32::from(delta_bytes(base, new).is_some());
        }
        assert!((50..490).contains(&deltas), "{deltas}");
    }
}
