//! Any bytes are listed as tensors or refused, in each of the three formats.
#![no_main]

use std::io::Cursor;

use velo_files::tensors::TensorFile;
use velo_object::{BlobId, SizedBlob};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    for magic in [&b""[..], b"GGUF\x03\0\0\0", b"PK\x03\x04"] {
        let bytes = [magic, input].concat();
        let blob = SizedBlob { blob: BlobId::of(b""), size_bytes: bytes.len() as u64 };
        if let Some(file) = TensorFile::parse(blob, &mut Cursor::new(bytes)) {
            assert!(file.compressed_bytes() <= blob.size_bytes);
        }
    }
});
