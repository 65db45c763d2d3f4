"""Fit a line by gradient descent with the hyperparameters in one payload, and report the validation loss.

Run the whole grid:  mesh submit train.py --payloads payloads.json --name grid --wait
Try one point here:  echo '{"learning_rate": 0.1, "epochs": 50}' | python train.py
"""

import json
import sys

import numpy as np

payload = json.load(sys.stdin)

generator = np.random.default_rng(0)
features = generator.normal(size=(1000, 5))
targets = features @ np.arange(1, 6) + generator.normal(scale=0.1, size=1000)
training, validation = slice(800), slice(800, None)

weights = np.zeros(5)
for _ in range(payload["epochs"]):
    errors = features[training] @ weights - targets[training]
    weights -= payload["learning_rate"] * 2 * features[training].T @ errors / len(errors)

print(f"weights: {weights.round(2)}")  # Earlier lines go to the log.
loss = np.mean((features[validation] @ weights - targets[validation]) ** 2)
print(json.dumps({"loss": float(loss)}))  # The last line is the result.
