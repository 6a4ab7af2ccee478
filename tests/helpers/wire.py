"""One header of each kind and form, exactly as it is encoded, with its keys in order.

A peer of another build reads these, and a site's audit log has their digests. A change
that an older peer would misread needs a new `rpc.PROTOCOL_VERSION`.
"""

import io

from diamond.runtime.actors.messages import decode_message, encode_message
from diamond.runtime.federation.decoding import decode_at_site

_INSTRUCTION = (
    '"attempt": 1, "group": [0, 1], "rank": 1, "clock": 0, "step": 0, '
    '"shard_ids": [1, 3], "newcomers": [], "restores": true, "receives_state": false, '
    '"sends_state": false, "saves": false, "evaluates": false, "ends_run": false, '
    '"sends_replica": false, "best_step": null, "left_out": [], "catches_up": false'
)
_SCHEME = '"kind": "scheme", "text": "...", "run": "5f", "format": 4, "restarts": 0'
_POST = '{"kind": "post", "sender": 0, "to": [1, 2], "topic": "batch", "generation": 3}'
_ASSIGN = '{"kind": "assign", "host": 1}'

_PARCEL_PIECES = (
    '{"kind": "parcel piece", "token": 7}',
    '{"kind": "receipt", "token": 7}',
    '{"kind": "cancel", "token": 7, "lacks_consent": false}',
)
FROM_SITE = (
    *_PARCEL_PIECES,
    '{"kind": "parcel", "token": 7, "lacks": [], "inputs": 0, "fingerprint": "f", '
    '"is_from_other_replica": false}',
    '{"kind": "accept parcel", "token": 7, "start": 0}',
    '{"kind": "stored", "token": 7, "saved": [[2, "a"]]}',
    '{"kind": "hello", "version": "0.3.0"}',
    '{"kind": "remains", "run": "5f", "restarts": 0, "saved": [], "memo": {}}',
    '{"kind": "fetch", "name": "graph.json", "start": 0, "token": ""}',
    '{"kind": "scan", "value": [["a"], []], "mark": ""}',
    '{"kind": "roster", "value": ["02", "ab", "0", "30"], "mark": ""}',
    '{"kind": "seals", "value": "00", "mark": ""}',
    '{"kind": "moments", "value": "00", "mark": ""}',
    '{"kind": "summary", "value": {"classes": 2}, "mark": "9c"}',
    '{"kind": "keys", "offer": ["02", "ab", "1", "30"]}',
    '{"kind": "sit", "saved": [[4, "a"]], "digest": "d", "start": [1.5, -0.5], '
    '"held": []}',
    '{"kind": "piece"}',
    '{"kind": "done", "loss": 0.5}',
    '{"kind": "done", "loss": null}',
    '{"kind": "done", "loss": 0.5, "metrics": {"squared_grad_norm": 4.0}}',
    '{"kind": "passed"}',
    '{"kind": "done", "converged": false, "loss": 0.5}',
    '{"kind": "give"}',
    '{"kind": "saved", "step": 2}',
    '{"kind": "sums", "step": 2, "count": 12, "sums": {"loss": 7.5}}',
    '{"kind": "non_finite", "step": 7, "is_state": false}',
    '{"kind": "repeat", "step": 7, "is_state": false, "is_damaged": true}',
    _POST,
    '{"kind": "measured", "step": 2, "metrics": {"loss": 0.5}}',
    '{"kind": "meet", "attempt": 0, "last": true, "ops": [["all-reduce", false, []]]}',
    '{"kind": "pace", "device": "cpu", "step_seconds": 2.0, "waiting_seconds": 1.5, '
    '"sent_bytes": 8.0, "received_bytes": 4.0, "down": null}',
    '{"kind": "reach", "address": "a.example:70"}',
    '{"kind": "routes", "rates": {"0": 8.0, "2": null}}',
    '{"kind": "done", "loss": null, "posted": {"1": 8}}',
    '{"kind": "offer decoding"}',
    '{"kind": "decoded"}',
    '{"kind": "decoded", "token": 7}',
    '{"kind": "decoded", "failure": "memory"}',
    '{"kind": "leave"}',
    '{"kind": "end"}',
    '{"kind": "has model", "inputs": 400}',
    '{"kind": "send model"}',
    '{"kind": "model"}',
    '{"kind": "decline"}',
    '{"kind": "fail", "cause": "data"}',
)
FROM_MASKED_SITE = (
    '{"kind": "done"}',
    '{"kind": "done", "converged": true}',
    '{"kind": "sums", "step": 2, "count": 12}',
)
TO_SITE = (
    f'{{{_SCHEME}, "plugins": {{}}}}',
    f'{{{_SCHEME}, "tokenizer": "e3", "model": {{"a": [1, "b"]}}, "plugins": {{}}}}',
    f'{{{_SCHEME}, "revision": 2, "starts": [[1, "a"]], "saved_step": 4, '
    '"plugins": {}}',
    '{"kind": "file", "token": "77"}',
    '{"kind": "gathered", "values": [1, 2], "has_changed": false, "warnings": []}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a"}}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a", "memo": {{}}}}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a", "keys": [["02"], ["03"]]}}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a", "keys": [], "memo": {{}}}}',
    f'{{"kind": "regroup", {_INSTRUCTION}, "history": "a"}}',
    '{"kind": "piece"}',
    '{"kind": "results"}',
    '{"kind": "state"}',
    '{"kind": "rollback"}',
    '{"kind": "lap", "from": [7, "a"], "to": 10, "history": "a", "reports": true}',
    '{"kind": "means", "step": 8, "group": [0, 1]}',
    _POST,
    *_PARCEL_PIECES,
    '{"kind": "ask parcel", "token": 7, "step": 2, "history": "a", "purpose": "copy", '
    '"has_inputs": false, "start": 0}',
    '{"kind": "offer parcel", "token": 7, "step": 2, "history": "a", "lacks": [], '
    '"replica": 0, "kept_step": null, "fingerprint": "f"}',
    '{"steps": 2, "loss": 0.5, "metrics": {"loss": 0.5}, "steps_per_second": 9.5, '
    '"best_step": null, "evaluations": [[2, {"loss": 0.5}]], "kind": "finish", '
    '"history": "a"}',
    '{"kind": "send model"}',
    '{"kind": "model"}',
    '{"kind": "decline"}',
    '{"kind": "bye"}',
    '{"kind": "pause", "step": 2}',
    '{"kind": "decode", "start": 1, "tokens": [7], "length": 2, '
    '"sampling": [0.5, -1, 1.0], "vocab_size": 9, "uses_adapters": true}',
    '{"kind": "resume"}',
    '{"kind": "stay"}',
    '{"kind": "recall"}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a", "loss": 0.5, '
    '"loss_step": 1, "evaluation": {"loss": 0.25}, "evaluated_step": 0}',
    '{"kind": "brief", "news": {"step": 1}}',
    '{"kind": "neighbors", "cards": {"1": ["c", "a.example:70", "n"]}, '
    '"certificate": "", "report_seconds": 10.0}',
    f'{{"kind": "train", {_INSTRUCTION}, "history": "a", "generation": 3}}',
    _ASSIGN,
)
SERVED_HEADERS = (*FROM_SITE, *FROM_MASKED_SITE, *TO_SITE)

FROM_MEMBER = (
    '{"kind": "running", "host": "node1", "pid": 7}',
    '{"kind": "sit"}',
    '{"kind": "meet", "attempt": 1, "last": true, "ops": [["all-reduce", false, []]]}',
    '{"kind": "done", "losses": [0.5, 0.25], "metrics": {"skipped_steps": [0.0, 1.0]}}',
    '{"kind": "ask_for_host"}',
    '{"kind": "passed"}',
    _POST,
    '{"kind": "done", "losses": [0.5], "converged": true, "metrics": {}}',
    '{"kind": "give"}',
    '{"kind": "pull"}',
    '{"kind": "push", "loss": 0.5}',
    '{"kind": "saved", "step": 2}',
    '{"kind": "measured", "step": 2, "metrics": {}}',
    '{"kind": "measured", "step": 2, "metrics": {"loss": 0.5}, "sites": [{}]}',
    '{"kind": "non_finite", "step": 7, "reason": "...", "is_state": false}',
    '{"kind": "repeat", "step": 7, "reason": "", "is_state": true, "is_damaged": true}',
    '{"kind": "end"}',
    '{"kind": "fail", "reason": "...", "code": 1}',
)
TO_ROUND_MEMBER = (
    f'{{"kind": "train", {_INSTRUCTION}}}',
    f'{{"kind": "regroup", {_INSTRUCTION}}}',
    '{"kind": "results"}',
    '{"kind": "state"}',
    '{"kind": "rollback"}',
    _ASSIGN,
    _POST,
)
TO_SERVER_MEMBER = (
    '{"kind": "train", "shard_id": 5, "step": 2}',
    '{"kind": "evaluate", "step": 2, "ends": false}',
)


def transmit(message):
    """Returns a message as a connection delivers it."""
    data = io.BytesIO(b"".join(encode_message(message)))
    return decode_message(data.readinto, lambda header, layouts: None)


def deliver(message):
    """Returns a coordinator's message as a site's lowest link hands it on."""
    return decode_at_site(transmit(message))
