#!/usr/bin/env python3
"""Checks that no volume of ours keeps the Cluster Autoscaler from removing a node.

    eviction_test.py FOLDER     FOLDER as deploy/check renders it; HELM names the program
"""

import sys
import unittest
from pathlib import Path

from strict_clusters import Object, dry_run, of, parse, pod, render

VOLUMES = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"


def blocking(objects: list[Object]) -> list[str]:
    """The local volumes that their pod's annotation does not list."""
    found = []
    for deployment in of(objects, "Deployment"):
        template = pod(deployment)
        listed = template["metadata"].get("annotations", {}).get(VOLUMES, "").split(",")
        for volume in template["spec"].get("volumes", []):
            if ("emptyDir" in volume or "hostPath" in volume) and volume["name"] not in listed:
                found.append(volume["name"])
    return found


class Eviction(unittest.TestCase):
    def test_no_manifest_keeps_its_node(self) -> None:
        for kind in ("helm", "kustomize"):
            paths = list(Path(sys.argv[1]).glob(f"{kind}-*.yaml"))
            self.assertTrue(paths, kind)
            for path in paths:
                self.assertEqual(blocking(parse(path.read_text())), [], path.name)

    def test_the_chart_does_not_give_up_a_volume_of_the_user(self) -> None:
        objects = render("extraVolumes[0].name=own", "extraVolumes[0].emptyDir.sizeLimit=1Gi",
                         "podAnnotations=null")
        self.assertEqual(blocking(objects), ["own"])

    def test_the_user_s_annotation_replaces_the_chart_s(self) -> None:
        key = VOLUMES.replace(".", r"\.")
        text = dry_run(["template", "--kube-version=1.30.0"], (f"podAnnotations.{key}=own",))
        # Strict parsers, such as Kustomize's, refuse a key that is repeated.
        self.assertEqual(text.count(VOLUMES), 1)
        self.assertIn(f"{VOLUMES}: own\n", text)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
