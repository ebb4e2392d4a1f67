//! Chooses what users write.

use rand::RngExt;
use serde_json::{Value, json};

use super::Generator;
use crate::content::{Bytes, Content, Item, PAGE_BYTES, Shape, chunk};
use crate::model::Model;
use crate::operation::{Action, IMAGE_NAME, KEYS, Name};

const SMALL_FILE_BYTES: usize = 2000;
const IMAGE_PAGES: usize = 12;
const TENSORS: usize = 4;

impl Generator {
    fn file(&mut self, is_large: bool) -> Bytes {
        chunk(self.rng.random(), if is_large { self.scale.large_file_bytes } else { SMALL_FILE_BYTES })
    }

    /// Picks one of the last contents of these shapes, even if it was lost or purged.
    fn earlier(&mut self, model: &Model, shapes: &[Shape]) -> Option<Item> {
        let items = model.catalog.items().rev().filter(|&item| shapes.contains(&model.catalog[item].shape));
        self.pick(&Vec::from_iter(items.take(3)))
    }

    pub(super) fn file_or_tree(&mut self, model: &mut Model) -> Item {
        match self.earlier(model, &[Shape::File, Shape::Tree]) {
            Some(item) if self.chance(self.repeat_share) => item,
            _ if self.chance(0.5) => self.tree(model),
            _ => self.blob(model, Shape::File),
        }
    }

    pub(super) fn blob(&mut self, model: &mut Model, shape: Shape) -> Item {
        let is_large = self.chance(0.4);
        model.catalog.add(Content::blob(shape, self.file(is_large)))
    }

    /// Returns a large file of a tree. If the seed has tensors, all but one of them are those of `earlier`. That one is
    /// `changed`, or else a random one.
    fn weights(&mut self, earlier: Option<&Bytes>, changed: Option<usize>) -> Bytes {
        if !self.tests_options {
            return self.file(true);
        }
        let size = self.scale.large_file_bytes / TENSORS;
        let describe = |index: usize| {
            let offsets = [index * size, (index + 1) * size];
            (format!("t{index}"), json!({ "dtype": "U8", "shape": [size], "data_offsets": offsets }))
        };
        let header = Value::from_iter((0..TENSORS).map(describe)).to_string();
        let mut bytes = [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat();
        let changed = changed.unwrap_or_else(|| self.rng.random_range(0..TENSORS));
        for index in 0..TENSORS {
            match earlier.filter(|_| index != changed) {
                Some(earlier) => bytes.extend_from_slice(&earlier[bytes.len()..][..size]),
                None => bytes.extend_from_slice(&chunk(self.rng.random(), size)),
            }
        }
        bytes.into()
    }

    /// Returns the put of new content for a job that is repeated. It always has the same size, and its delta takes the same
    /// number of blocks, because the same tensor changes.
    pub fn job_output(&mut self, model: &mut Model, name: Name, base: Option<Item>) -> Action {
        let base = base.filter(|_| self.tests_options);
        let earlier = base.map(|base| &model.catalog[base].files[1].1);
        let files = vec![("config", self.file(false)), ("weights", self.weights(earlier, Some(0)))];
        let item = model.catalog.add(Content::tree(files));
        Action::Put { item, name: Some(name), copies: None, while_kept: false, to_origin: false, base }
    }

    /// Picks the base for the put of a tree: the tree before it, if that still exists.
    pub(super) fn base_of(&mut self, model: &Model, item: Item) -> Option<Item> {
        let is_tree = |item: &Item| model.catalog[*item].shape == Shape::Tree;
        if !self.tests_options || !is_tree(&item) || self.chance(0.3) {
            return None;
        }
        let base = model.catalog.items().rev().filter(is_tree).find(|base| *base < item)?;
        (!model.doomed.contains(&base) && model.disks.has_complete_copy(&model.catalog[base])).then_some(base)
    }

    /// Makes a tree that shares some files with an earlier one.
    pub(super) fn tree(&mut self, model: &mut Model) -> Item {
        const FILES: [(&str, bool); 4] =
            [("config", false), ("encoder", true), ("head", true), ("words", false)];
        let earlier = self.earlier(model, &[Shape::Tree]);
        let changed = self.rng.random_range(0..FILES.len());
        let files = FILES.into_iter().enumerate().map(|(index, (path, is_large))| match earlier {
            Some(item) if index != changed && self.chance(0.7) => model.catalog[item].files[index].clone(),
            _ if is_large => {
                (path, self.weights(earlier.map(|item| &model.catalog[item].files[index].1), None))
            }
            _ => (path, self.file(false)),
        });
        let tree = Content::tree(files.collect());
        model.catalog.add(tree)
    }

    /// Changes a page of the image. Half of the changes overwrite the same page.
    pub(super) fn image(&mut self, model: &mut Model) -> Action {
        let last = model.names.history(IMAGE_NAME).map(|version| version.item).next_back();
        let exists = |item: &Item| {
            !model.doomed.contains(item) && model.disks.has_complete_copy(&model.catalog[*item])
        };
        self.image_after(model, last.filter(exists), IMAGE_NAME)
    }

    /// Returns the put of a new image, or of a change to `base`.
    pub fn image_after(&mut self, model: &mut Model, base: Option<Item>, name: Name) -> Action {
        let Some(base) = base else {
            let pages = Vec::from_iter((0..IMAGE_PAGES).map(|_| chunk(self.rng.random(), PAGE_BYTES)));
            let item = model.catalog.add(Content::blob(Shape::Image, pages.concat().into()));
            return Action::put(item, Some(name));
        };
        let page = if self.chance(0.5) { 0 } else { self.rng.random_range(1..IMAGE_PAGES) };
        let mut bytes = model.catalog[base].root.to_vec();
        bytes[page * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&chunk(self.rng.random(), PAGE_BYTES));
        let item = model.catalog.add(Content::blob(Shape::Image, bytes.into()));
        Action::PutImage { item, base, name }
    }

    pub(super) fn object(&mut self, model: &mut Model) -> Option<Action> {
        let key = self.pick(&KEYS)?;
        match model.objects.certain(key) {
            Some(_) if self.chance(0.2) => return Some(Action::DeleteObject { key }),
            Some(item) if self.chance(0.3) => return Some(Action::GetObject { item, key }),
            _ => {}
        }
        let item = match self.earlier(model, &[Shape::Object]) {
            Some(item) if self.chance(self.repeat_share / 2.0) => item,
            _ => self.blob(model, Shape::Object),
        };
        Some(if self.chance(0.15) {
            Action::BeginUpload { item, key }
        } else {
            Action::Upload { item, key, in_parts: self.chance(0.25) }
        })
    }
}
