// VS Code starts a language server only through an extension.
const { workspace } = require("vscode");
const { LanguageClient } = require("vscode-languageclient/node");

let client;

exports.activate = () => {
  const [command, ...args] = workspace.getConfiguration("diamond").get("command");
  const documentSelector = [{ language: "diamond" }];
  client = new LanguageClient("diamond", "Diamond", { command, args }, { documentSelector });
  return client.start();
};

exports.deactivate = () => client?.stop();
