"""onceflow's Kafka package in situations that only virtual time makes cheap to test."""

import asyncio
from contextlib import closing

import pytest

from onceflow.environment import env
from onceflow.errors import OutcomeUnknown
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.kafka.configuration import ClientConfig
from onceflow.simulation.simulation import Simulation


def run(tmp_path, command):
    simulation = Simulation(1, tmp_path)
    with closing(simulation.scheduler):
        return simulation.run(lambda: simulation.run_command(lambda: command(simulation.scheduler)))


def test_a_suspended_process_does_not_treat_its_call_as_stuck(tmp_path):
    async def command(scheduler):
        def call():
            for _ in range(5):
                env.sleep(1)
            return "done"

        scheduler.call_later(0.5, scheduler.current.pause)
        scheduler.call_later(100, scheduler.current.resume)
        return await BlockingCallThread().run(call, timeout_s=30)

    assert run(tmp_path, command) == "done"


def test_a_call_that_does_not_return_is_stuck_after_its_timeout(tmp_path):
    async def command(scheduler):
        with pytest.raises(OutcomeUnknown):
            await BlockingCallThread().run(env.sleep, 1000, timeout_s=30.5)
        return scheduler.now

    assert run(tmp_path, command) == pytest.approx(30.5, abs=0.2)


def test_a_request_to_a_closed_admin_client_is_cancelled(tmp_path):
    async def command(_):
        admin = KafkaAdmin(ClientConfig("kafka:9092"))
        admin.close()
        request = asyncio.ensure_future(admin.fetch_cluster_id())
        await asyncio.wait([request])
        return request.cancelled()

    assert run(tmp_path, command)
