"""Uses the model of a training run for prediction, text generation and export.

Start with `trained_run.py`, which reads the weights and the configuration from a
checkpoint. It needs neither the training data nor the devices of the run. One of three
jobs follows:

* `predict.py` applies the model. `new_examples.py` and `tree_inputs.py` prepare the
  inputs as in training, and `prediction_files.py` writes the outputs.
* `sample.py` continues a text or a conversation, token by token (`decoders.py`).
  For a pipeline that is being served, `served.py` asks the sites instead.
  `chat_sampling.py` reads how a model wants its tokens drawn.
* `export.py` writes the weights for other libraries. `export_target.py` checks what it
  may overwrite, and `export_torch.py` adds what a PyTorch model needs. For an imported
  model, `export_published.py` restores the download's form, and `export_peft.py`
  converts the adapters. `export_gguf.py` writes adapters for llama.cpp, and
  `export_ollama.py` their Modelfile, with the template from `ollama_template.py`.
  `export_files.py` collects the tokenizer and the configs, and `original_base.py` reads
  the weights that a run has rounded.

`merging.py` decodes a packed base and adds the adapters to it, and `placement.py` puts
the weights on a device.

A statistical model, such as a regression, is rebuilt by `sums.py` instead, and
`table_files.py` writes its tables as CSV.
"""
