//! Where compiled kernels go.

use super::{Variable, set};
use std::path::Path;

/// Variables of the CUDA driver, Triton, PyTorch, vLLM, DeepGEMM, FlashInfer and TileLang.
const VARIABLES: [(&str, &str); 8] = [
    ("CUDA_CACHE_PATH", "cuda"),
    ("TRITON_CACHE_DIR", "triton"),
    ("TORCHINDUCTOR_CACHE_DIR", "inductor"),
    ("TORCH_EXTENSIONS_DIR", "torch_extensions"),
    ("VLLM_CACHE_ROOT", "vllm"),
    ("DG_JIT_CACHE_DIR", "deep_gemm"),
    ("FLASHINFER_WORKSPACE_BASE", "flashinfer"),
    ("TILELANG_CACHE_DIR", "tilelang"),
];

pub(super) fn jit_variables(dir: &Path) -> impl Iterator<Item = Variable> {
    VARIABLES.into_iter().map(|(name, sub)| set(name, dir.join(sub).to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_are_below_the_directory() {
        assert!(jit_variables(Path::new("/hf/jit")).all(|(_, value)| value.unwrap().starts_with("/hf/jit/")));
    }
}
