"""A Celery application with results over `rpc://`.

    celery_tasks.py PORT worker QUEUE      runs a worker
    celery_tasks.py PORT call QUEUE...     sends a task to each queue and prints the results
"""

import sys

from celery import Celery

port, job, *queues = sys.argv[1:]
app = Celery("tasks", broker=f"amqp://guest:guest@127.0.0.1:{port}//", backend="rpc://")
app.conf.update(worker_enable_remote_control=False, task_default_queue=queues[0])


@app.task(name="shout")
def shout(text):
    return text.upper()


if job == "worker":
    app.worker_main(
        ["worker", "--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    )
else:
    for queue in queues:
        print(shout.apply_async([queue], queue=queue).get(25), flush=True)
