//! Recognises the format of a file of weights, and lists its tensors.

use std::io::{self, BufReader, Read, Seek, SeekFrom};

use velo_object::SizedBlob;

use super::layout::Tensor;
use super::{gguf, pytorch, safetensors};
use crate::{FileError, Version};

/// The tensors of a safetensors, GGUF or PyTorch file.
#[derive(Debug)]
pub struct TensorFile {
    pub(super) blob: SizedBlob,
    /// The offset at which the first tensor starts.
    pub(super) data_start: u64,
    /// Non-empty, disjoint, and sorted by offset.
    pub(super) tensors: Vec<Tensor>,
}

impl TensorFile {
    /// The extensions that such files usually have.
    pub const EXTENSIONS: [&str; 6] = ["safetensors", "gguf", "bin", "pt", "pth", "ckpt"];

    /// Reads the list of tensors. Returns `None` if the content has none of these formats, is invalid or has no data.
    ///
    /// # Errors
    /// [`FileError::Read`].
    pub fn read(content: &Version) -> Result<Option<Self>, FileError> {
        let mut reader = BufReader::new(VersionReader { content, position: 0, error: None });
        let file = Self::parse(content.sized_blob(), &mut reader);
        reader.into_inner().error.map_or(Ok(file), Err)
    }

    /// Like [`Self::read`], but a read error makes the content invalid.
    pub fn parse(blob: SizedBlob, reader: &mut (impl Read + Seek)) -> Option<Self> {
        let mut magic = [0; 4];
        reader.read_exact(&mut magic).and_then(|()| reader.rewind()).ok()?;
        // The length of a safetensors header can start with any bytes.
        let mut tensors = safetensors::tensors(reader, blob.size_bytes).or_else(|| {
            reader.rewind().ok()?;
            match &magic {
                b"GGUF" => gguf::tensors(reader, blob.size_bytes),
                b"PK\x03\x04" => pytorch::tensors(reader),
                _ => None,
            }
        })?;
        tensors.retain(|tensor| tensor.layout.size_bytes > 0);
        tensors.sort_by_key(|tensor| tensor.offset_bytes);
        let fits = |tensor: &Tensor| {
            tensor
                .offset_bytes
                .checked_add(tensor.layout.size_bytes)
                .is_some_and(|end| end <= blob.size_bytes)
        };
        let is_valid = tensors.iter().all(fits)
            && tensors.windows(2).all(|pair| pair[0].range().end <= pair[1].offset_bytes);
        let data_start = tensors.first().filter(|_| is_valid)?.offset_bytes;
        Some(Self { blob, data_start, tensors })
    }

    /// Estimates the size of the file after compression without a base. A useful delta is smaller.
    pub fn compressed_bytes(&self) -> u64 {
        self.blob.size_bytes - self.tensors.iter().map(Tensor::compressible_bytes).sum::<u64>()
    }
}

/// Reads a version as a stream, and keeps its first error.
struct VersionReader<'a> {
    content: &'a Version,
    position: u64,
    error: Option<FileError>,
}

impl Read for VersionReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.content.sized_blob().size_bytes.saturating_sub(self.position).min(buffer.len() as u64);
        if len > 0
            && let Err(error) = self.content.read_at(self.position, &mut buffer[..len as usize])
        {
            self.error.get_or_insert(error);
            return Err(io::ErrorKind::Other.into());
        }
        self.position += len;
        Ok(len as usize)
    }
}

impl Seek for VersionReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
            SeekFrom::End(offset) => self.content.sized_blob().size_bytes.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
