"""The terms and settings of models that come from Hugging Face or `diamondc import`."""
