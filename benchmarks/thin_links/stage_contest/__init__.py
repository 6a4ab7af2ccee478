"""Diamond's stages against PyTorch's pipelines, on four hosts with thin links."""
