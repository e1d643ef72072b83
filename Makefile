# The two commands of the quick start, under the names people try first.
.PHONY: test demo all
test:
	./tools/test
all:
	./.ci/run
	./tools/suite --all
demo:
	./tools/demo
