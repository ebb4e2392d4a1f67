//! Real models, which `huggingface_hub` downloads into its default cache.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use velo_tests::services::python;

use crate::report::Report;

/// A repository of the Hugging Face hub with one file of weights.
#[derive(Debug, Clone, Copy)]
pub(super) struct Model(&'static str);

// Each base model is followed by a fine-tune. SmolLM2 is bf16, and the others are fp32.
pub(super) const SMOL: Model = Model("HuggingFaceTB/SmolLM2-135M");
pub(super) const SMOL_INSTRUCT: Model = Model("HuggingFaceTB/SmolLM2-135M-Instruct");
pub(super) const DISTILBERT: Model = Model("distilbert/distilbert-base-uncased");
pub(super) const DISTILBERT_SST2: Model = Model("distilbert/distilbert-base-uncased-finetuned-sst-2-english");
pub(super) const BERT: Model = Model("google-bert/bert-base-cased");
pub(super) const BERT_NER: Model = Model("dslim/bert-base-NER");

const DOWNLOAD: &str =
    "import sys, huggingface_hub; print(huggingface_hub.hf_hub_download(sys.argv[1], 'model.safetensors'))";

impl Model {
    /// Returns the name without the organisation.
    pub(super) fn name(self) -> &'static str {
        self.0.split_once('/').map_or(self.0, |(_, name)| name)
    }

    /// Returns the cached file of weights, which must not be changed. Adds a note if it is unavailable.
    pub(super) fn weights(self, report: &mut Report) -> Option<PathBuf> {
        self.download()
            .inspect_err(|error| report.note(format!("skipped: cannot download {}: {error:#}", self.0)))
            .ok()
    }

    fn download(self) -> anyhow::Result<PathBuf> {
        let python = python(&["huggingface_hub"]).context("huggingface_hub cannot be installed")?;
        let output = Command::new(python).args(["-c", DOWNLOAD, self.0]).stdin(Stdio::null()).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", errors.trim().lines().last().unwrap_or_default());
        // A snapshot consists of symbolic links.
        Ok(Path::new(std::str::from_utf8(&output.stdout)?.trim_end()).canonicalize()?)
    }
}
