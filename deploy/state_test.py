#!/usr/bin/env python3
"""Checks that each member has a volume for its state, and when the chart asks about persistence.

    state_test.py FOLDER     FOLDER as deploy/check renders it; HELM names the program
"""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import yaml
from strict_clusters import CHART, Object, of, parse, pod, render

STATE = "/var/lib/gabion"


def member_container(deployment: Object) -> Object:
    spec = pod(deployment)["spec"]
    containers: list[Object] = spec.get("initContainers", []) + spec["containers"]
    [member] = [container for container in containers
                if any(port["name"] == "gossip" for port in container.get("ports", []))]
    return member


def variables(container: Object) -> dict[str, str]:
    return {variable["name"]: variable.get("value", "") for variable in container["env"]}


def state_volumes(container: Object) -> list[str]:
    return [mount["name"] for mount in container["volumeMounts"]
            if mount["mountPath"] == STATE and not mount.get("readOnly")]


def chart_container(*values: str) -> Object:
    [deployment] = of(render(*values), "Deployment")
    return member_container(deployment)


def refusal(rule: Object, *values: str) -> str:
    """Why Helm refuses a policy that has this rule; empty if it renders."""
    rules = [{"name": "short", "rate": "1r/s"}, {"name": "tested"} | rule]
    command = [os.environ["HELM"], "template", "gabion", str(CHART), "--kube-version=1.30.0",
               f"--values={CHART}/ci/default-values.yaml", "--values=-"]
    with tempfile.TemporaryDirectory() as home:
        done = subprocess.run(command + [f"--set={value}" for value in values], env={"HOME": home},
                              input=yaml.safe_dump({"policy": yaml.safe_dump({"limits": rules})}),
                              capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


class Volumes(unittest.TestCase):
    def test_every_member_keeps_its_state_on_a_volume(self) -> None:
        deployments = [(path.name, deployment) for kind in ("helm", "kustomize")
                       for path in Path(sys.argv[1]).glob(f"{kind}-*.yaml")
                       for deployment in of(parse(path.read_text()), "Deployment")]
        self.assertGreater(len(deployments), 10)
        for name, deployment in deployments:
            container = member_container(deployment)
            self.assertEqual(variables(container)["STATE_DIRECTORY"], STATE, name)
            self.assertEqual(len(state_volumes(container)), 1, name)

    def test_a_volume_of_the_user_takes_the_place_of_the_chart_s(self) -> None:
        mount = "extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath="
        self.assertEqual(state_volumes(chart_container(mount + STATE)), ["own"])
        container = chart_container(mount + "/var/tmp")
        self.assertEqual(variables(container)["STATE_DIRECTORY"], "", "copies stay in /var/tmp")
        self.assertEqual(len(state_volumes(container)), 1)

    def test_commands_in_a_pod_find_the_member_s_token(self) -> None:
        generated = variables(chart_container())
        self.assertEqual(generated["GABION_TOKEN_FILE"], generated["GABION_ADMIN_TOKEN_FILE"])
        for own in ("settings.admin_token_file=/own",
                    "extraEnv[0].name=GABION_ADMIN_TOKEN_FILE,extraEnv[0].value=/own"):
            self.assertEqual(variables(chart_container(own))["GABION_TOKEN_FILE"], "/own")
        self.assertNotIn("GABION_TOKEN_FILE", variables(chart_container("rbac.create=false")))


class Persistence(unittest.TestCase):
    def test_a_rule_of_a_day_or_longer_needs_a_decision(self) -> None:
        rules: list[Object] = [
            {"rate": "1000r/d"}, {"rate": "2.5k tokens per Month"}, {"rate": "9rpd"},
            {"rate": "5r/24h"}, {"rate": "5r/23h 60 min"}, {"rate": "5r/y"},
            {"rate": "1r/s", "window": "1w"}, {"rate": "9r/mo", "window": "calendar_month"},
            {"rate": "1r/m", "burst": 1440}, {"rate": "1k/h", "burst": 5_000_000}]
        for rule in rules:
            self.assertIn("the rule tested counts for a day or longer", refusal(rule), rule)

    def test_a_shorter_rule_needs_none(self) -> None:
        rules: list[Object] = [
            {"rate": "1000r/h"}, {"rate": "9rpm"}, {"rate": "5r/23h59m"}, {"rate": "5r/900000ms"},
            {"rate": "1M/d", "window": "1h"}, {"rate": "1k/d", "burst": 10}, {"concurrency": 5},
            {"mode": "deny"}]
        for rule in rules:
            self.assertEqual(refusal(rule), "", rule)

    def test_either_decision_is_accepted(self) -> None:
        for decision in ("true", "false"):
            self.assertEqual(refusal({"rate": "1r/d"}, f"persistence.enabled={decision}"), "")

    def test_the_default_of_an_earlier_chart_is_no_decision(self) -> None:
        reused = "valuesVersion=null"
        self.assertIn("--reset-then-reuse-values",
                      refusal({"rate": "1r/d"}, reused, "persistence.enabled=false"))
        self.assertEqual(refusal({"rate": "1r/d"}, reused, "persistence.enabled=true"), "")


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
