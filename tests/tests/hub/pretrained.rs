//! `transformers` loads models with their weights through a node.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;

use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Settings, full, skip, wait_until};

use super::upstream::{Files, Hub};
use super::{Protocol, XET_ONLY, cluster, cluster_with, get, hub, succeeded, text, with_client};

pub(super) const PUBLIC_MODEL: &str = "sentence-transformers/all-MiniLM-L6-v2";

/// Saves a random model of 50 MB.
const MAKE: &str = "
import sys, torch
from transformers import BertConfig, BertModel
torch.manual_seed(0)
config = BertConfig(vocab_size=7, hidden_size=512, num_hidden_layers=4, num_attention_heads=8, intermediate_size=2048)
BertModel(config).save_pretrained(sys.argv[1])
";

/// Loads that model through a node, and compares each weight.
const LOAD: &str = "
import sys, torch
from transformers import AutoModel, AutoTokenizer
made, loaded = (dict(AutoModel.from_pretrained(name).named_parameters()) for name in (sys.argv[1], 'org/model'))
assert made.keys() == loaded.keys() and all(torch.equal(made[name], loaded[name]) for name in made)
words = AutoTokenizer.from_pretrained('org/model').tokenize('Velo moves')
assert words == ['velo', 'moves'], words
";

/// Loads an embedding model, and checks that similar sentences get similar vectors.
const COMPARE: &str = "
import sys, torch
from transformers import AutoModel, AutoTokenizer
name, options = sys.argv[1], dict(option.split('=') for option in sys.argv[2:])
tokenizer, model = AutoTokenizer.from_pretrained(name, **options), AutoModel.from_pretrained(name, **options)
def meaning(sentence):
    with torch.no_grad():
        return model(**tokenizer(sentence, return_tensors='pt')).last_hidden_state.mean(1)[0]
sentences = 'A man is eating food.', 'Somebody has a meal.', 'The train leaves at noon.'
first, near, far = map(meaning, sentences)
likeness = torch.nn.functional.cosine_similarity
assert likeness(first, near, 0) > likeness(first, far, 0) + 0.2
";

#[test]
fn weights_load_with_two_major_versions_of_the_client() {
    if !full() {
        return skip("transformers and PyTorch are only installed in the full run");
    }
    for (environment, client) in [("python-1", "huggingface_hub==1.20.1"), ("python-2", "huggingface_hub>=2")]
    {
        let Some(python) = python_in(environment, &[client, "transformers", "hf_xet"]) else { return };
        if !add_torch(&python) {
            return;
        }
        let upstream = Hub::with_model(Files::new());
        let cluster = cluster(&upstream, 2);
        let made = cluster.path("made");
        let making = Command::new(&python).args(["-c", MAKE, text(&made)]).status();
        assert!(making.expect("python starts").success());
        let read = |name: &str| (name.to_owned(), std::fs::read(made.join(name)).expect("a file").into());
        let mut files: Files = ["config.json", "model.safetensors"].map(read).into();
        let words = b"[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nvelo\nmoves\n";
        files.insert("vocab.txt".to_owned(), words.to_vec().into());
        upstream.set("models/org/model", files);
        for (node, protocol) in cluster.nodes.iter().zip([Protocol::Http, Protocol::Xet]) {
            if protocol == Protocol::Xet {
                // A node offers Xet for files that have been imported.
                node.ok(&["get", "hf://org/model", text(&cluster.path("known"))]);
            }
            let script =
                if protocol == Protocol::Xet { format!("{XET_ONLY}{LOAD}") } else { LOAD.to_owned() };
            let home = cluster.path(&format!("{protocol:?}"));
            let output = with_client(&python, &["-c", &script, text(&made)], hub(node), &home, protocol);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{client} {protocol:?}: {stderr}\n{}", node.log_tail());
        }
    }
}

/// Whether the public hub or a mirror is reachable.
pub(super) fn is_public_hub_reachable(python: &Path) -> bool {
    const PROBE: &str = "
from urllib.request import urlopen
urlopen('https://huggingface.co/sentence-transformers/all-MiniLM-L6-v2/resolve/main/config.json', timeout=30)
";
    Command::new(python).args(["-c", PROBE]).output().is_ok_and(|output| output.status.success())
}

#[test]
fn a_model_of_the_public_hub_loads_on_every_node_and_is_read_there_once() {
    if !full() {
        return skip("transformers and PyTorch are only installed in the full run");
    }
    let Some(python) = python_in("python-2", &["huggingface_hub>=2", "transformers"]) else { return };
    if !add_torch(&python) {
        return;
    }
    if !is_public_hub_reachable(&python) {
        return skip("huggingface.co cannot be reached");
    }
    let extra = "[hub]\nlisten = \"127.0.0.1:0\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    let read = || -> u64 {
        cluster.nodes.iter().map(|node| node.metric("velo_control_origin_read_bytes_total")).sum()
    };
    let mut after_first = None;
    for (number, node) in cluster.nodes.iter().enumerate() {
        let home = cluster.path(&format!("home{number}"));
        let output = with_client(&python, &["-c", COMPARE, PUBLIC_MODEL], hub(node), &home, Protocol::Http);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}\n{}", node.log_tail());
        assert_eq!(*after_first.get_or_insert_with(read), read(), "the second node reads nothing there");
    }
    assert!(read() > 80_000_000, "its weights have 90 MB: {}", read());
}

/// Saves a model of the public hub in a folder, as a training job would.
const SAVE: &str = "
import sys
from transformers import AutoModel, AutoTokenizer
for loader in AutoModel, AutoTokenizer:
    loader.from_pretrained(sys.argv[1]).save_pretrained(sys.argv[2])
";

#[test]
fn a_model_that_was_put_on_another_node_loads_without_the_hub() {
    if !full() {
        return skip("transformers and PyTorch are only installed in the full run");
    }
    let Some(python) = python_in("python-2", &["huggingface_hub>=2", "transformers", "hf_xet"]) else {
        return;
    };
    if !add_torch(&python) {
        return;
    }
    if !is_public_hub_reachable(&python) {
        return skip("huggingface.co cannot be reached");
    }
    let upstream = Hub::like_the_public_one();
    upstream.down.store(true, Ordering::Relaxed);
    let cluster = cluster_with(&upstream, 2, "names_prefix = \"velo\"\nnames_key = \"key\"\n");
    let folder = cluster.path("model");
    let mut save = Command::new(&python);
    save.args(["-c", SAVE, PUBLIC_MODEL, text(&folder)]).env("HF_HOME", cluster.path("trainer"));
    succeeded(&save.output().expect("python starts"));
    cluster.nodes[1].ok(&["put", text(&folder), "--name", "team/model:v3"]);
    wait_until("the name arrives", || get(&cluster, "api/models/velo.team/model/refs", "key").contains("v3"));

    for (protocol, script) in
        [(Protocol::Xet, format!("{XET_ONLY}{COMPARE}")), (Protocol::Http, COMPARE.to_owned())]
    {
        let arguments = ["-c", &script, "velo.team/model", "revision=v3", "token=key"];
        let home = cluster.path(&format!("{protocol:?}"));
        succeeded(&with_client(&python, &arguments, hub(&cluster.nodes[0]), &home, protocol));
    }
}
